"""The kernel for custom local work. It trains one client at a time and passes each client its stored state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from fedsim.clients.custom.model import VectorizedModule
from fedsim.clients.kernels.base import LaneResult
from fedsim.core import ClientData, LocalWork
from fedsim.core.client_hooks import PLAIN, Given
from fedsim.core.contracts import Ids, Parameters
from fedsim.plugins.errors import PluginError, PluginNonFiniteError

Shared = Mapping[str, npt.NDArray[Any]]
"""Named vectors (d,) that the server broadcasts together with the model."""
LOSSES = ("loss", "train_loss", "train-loss")
"""Names of the metric that counts as the client's training loss."""


@dataclass(frozen=True)
class CustomResult:
    """The result of one client's custom work: its update (d,), buffers (b,), step and example counts, and new state.

    If the client sent scalars instead of the update, `scalars` holds them as the server decoded them.
    """

    delta: npt.NDArray[np.float32]
    buffers: npt.NDArray[np.float32]
    steps: int
    examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    state: bytes | None = None
    scalars: npt.NDArray[np.float32] | None = None


@dataclass(frozen=True)
class CustomWorkInputs:
    """The extra inputs of custom work: each client's stored state, and the named vectors that the server broadcasts."""

    states: Mapping[int, bytes]
    shared: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)


class CustomWork(Protocol):
    """Custom local work that has been loaded on a host and is ready to train clients."""

    def train(self, client: int, round: int, start: Parameters, state: bytes | None, shared: Shared) -> CustomResult:
        """Train one client from a model (d + b,). The result depends only on the arguments and the run's seed.

        Raises
        ------
        PluginError : the user's code failed. The message gives the file and line.
        """


@runtime_checkable
class PersonalizingWork(Protocol):
    """Custom work that may keep a part of each client's model in the client's state."""

    def personalize(self, client: int, round: int, model: Parameters, state: bytes) -> Parameters:
        """Return the client's own model (d + b,), given the global one and the client's state after `round`."""


class CustomWorkFactory(Protocol):
    """A picklable description of custom work, which each host loads with `open`."""

    def open(self, model: VectorizedModule, data: ClientData, work: LocalWork, seed: int) -> CustomWork:
        """Load the work. Raise ScenarioError if it cannot be loaded."""

    def describe(self) -> str:
        """Describe the work in a few words, for the log."""


class CustomKernel:
    """The kernel that trains clients one at a time with custom training code (`client.work` or `client.app`)."""

    name = "custom"

    def __init__(self, work: CustomWork) -> None:
        self._work = work

    def personalize(self, models: Parameters, clients: Ids, round: int, states: Mapping[int, bytes]) -> Parameters:
        """Return each client's personalized model (C, d + b), if the custom code defines `personalize`."""
        if not isinstance(self._work, PersonalizingWork):
            return models
        models = np.array(models)
        for place, client in enumerate(clients.tolist()):
            if state := states.get(client):
                models[place] = self._work.personalize(client, round, models[place], state)
        return models

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        kept: npt.NDArray[np.float32] | None = None,
        given: Given = PLAIN,
        carried: CustomWorkInputs | None = None,
    ) -> LaneResult:
        """Train the clients one after the other."""
        assert given.shift is None, "custom work computes its own gradients"
        assert not given.pull, "custom work computes its own gradients"
        begins, done = carried or CustomWorkInputs({}), []
        for place, client in enumerate(clients.tolist()):
            # Each client gets a copy, so that it cannot see another client's changes.
            start = np.array(params if params.ndim == 1 else params[place], np.float32)
            start.setflags(write=False)
            done.append(self._work.train(client, round, start, begins.states.get(client) or None, begins.shared))
        losses = [next((one.metrics[name] for name in LOSSES if name in one.metrics), float("nan")) for one in done]
        return LaneResult(
            clients=clients,
            deltas=np.stack([one.delta for one in done]),
            losses=np.array(losses, np.float64),
            steps=np.array([one.steps for one in done], np.int64),
            examples=np.array([one.examples for one in done], np.int64),
            buffers=np.stack([one.buffers for one in done]) if done[0].buffers.size else None,
            states=tuple(one.state for one in done),
            metrics=tuple(one.metrics for one in done),
            scalars=tuple(one.scalars for one in done if one.scalars is not None) or None,
        )


def convert_metrics(metrics: object, where: str) -> dict[str, float]:
    """Convert the metrics that user code returned to a dict of floats.

    Raises
    ------
    PluginError : `metrics` is not a mapping from names to numbers.
    PluginNonFiniteError : a metric is not finite.
    """
    if not isinstance(metrics, Mapping):
        raise PluginError(f"{where}: metrics should be a dict of numbers, got a {type(metrics).__name__}")
    found = {}
    for name, value in metrics.items():
        try:
            number = float(value)
        except (TypeError, ValueError):
            number = None
        if number is None or not isinstance(name, str) or not isfinite(number):
            wrong = PluginNonFiniteError if number is not None and not isfinite(number) else PluginError
            raise wrong(f"{where}: metric {name!r} should be a finite number, got {str(value)[:60]}")
        found[name] = number
    return found
