"""A LoRA rank for each client. A client of rank r has the first r columns of each B, and the first r rows of each A."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientHookInputs, ClientHooks, Layout, ScenarioError, TrainingAdjustments, rng
from fedsim.core.client_hooks import ClientSetup
from fedsim.core.contracts import Ids
from fedsim.core.privacy_kinds import ALL_PRIVACY_KINDS
from fedsim.models.lora.config import Lora
from fedsim.models.lora.factors import Array, get_factor_name_suffix

_A = get_factor_name_suffix("A")
_B = get_factor_name_suffix("B")


def mask_components(layout: Layout, ranks: Ids) -> rng.Mask:
    """Return the parameters (C, d) that clients of these ranks have."""
    components: npt.NDArray[Any] = np.zeros(layout.size, np.int32)
    for name, view in layout.split_into_views(components).items():
        if name.endswith(_A):
            view[:] = np.arange(len(view))[:, None]
        elif name.endswith(_B):
            view[:] = np.arange(view.shape[1])
    return components < ranks[:, None]


def create_new_adapters(lora: Lora, layout: Layout, params: Array, seed: int, round: int, clients: Ids) -> Array:
    """Return the clients' starting parameters (C, d) under a method that restarts: B = 0, and a new A."""
    starts = np.tile(params[: layout.size], (len(clients), 1))
    for start, client in zip(starts, clients.tolist(), strict=True):
        generator = rng.create_generator(seed, "lora.restart", round, client)
        for name, view in layout.split_into_views(start).items():
            if name.endswith(_B):
                view[:] = 0
            elif name.endswith(_A) and lora.init == "identity":
                view[:] = np.eye(*view.shape)
            elif name.endswith(_A):
                view[:] = lora.method_implementation.draw_factor(view.shape, generator)
    return starts


@dataclass(frozen=True, kw_only=True)
class ClientAdapters(ClientHooks):
    """Gives each client its own components of the adapters, and new adapters if the method restarts."""

    lora: Lora
    privacy_kinds = ALL_PRIVACY_KINDS

    def check_setup(self, setup: ClientSetup) -> None:
        """Check that there is one rank per client."""
        if problem := next(iter(self.lora.check_number_of_ranks(setup.data.num_clients)), None):
            raise ScenarioError(f"model.lora.client_ranks: {problem}")

    def mask_parameters(self, setup: ClientSetup, round: int, clients: Ids) -> rng.Mask | None:
        """Return each client's components, and all parameters that are no factors."""
        if not self.lora.has_lower_ranks:
            return None
        return mask_components(setup.layout, self.lora.get_client_ranks(clients, setup.data.num_clients))

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Take the other components out of the forward pass."""
        setup = lane.setup
        mask = self.mask_parameters(setup, lane.round, lane.clients)
        zeroed = None if mask is None else ~mask
        if not self.lora.method_implementation.restarts:
            return TrainingAdjustments(zeroed=zeroed)
        start = create_new_adapters(
            self.lora, setup.layout, np.asarray(lane.params), setup.seed, lane.round, lane.clients
        )
        return TrainingAdjustments(start=start, delta_from_start=True, zeroed=zeroed)


def create_lora_hooks(lora: Lora | None) -> tuple[ClientHooks, ...]:
    """Return the hooks that these LoRA options need."""
    if lora is None or not (lora.has_lower_ranks or lora.method_implementation.restarts):
        return ()
    return (ClientAdapters(lora=lora),)
