"""Local training with a personalization method. The server sees only the shared parameters of the model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from math import isfinite
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch

from fedsim.clients.custom.kernel import CustomWorkFactory, CustomWorkInputs
from fedsim.clients.device import CPU, ArrayDevice, as_array, as_tensor, gpu_tensor
from fedsim.clients.formats import Rows
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.stream import CompositeKernel, Lane, LaneBatcher, LaneSplitter, can_share_stream
from fedsim.clients.memory import Memory
from fedsim.clients.personal.lane import TrainingLane
from fedsim.clients.personal.phases import Phase, PhaseTrainers, list_rows
from fedsim.clients.personal.selection import find_segments
from fedsim.clients.personal.state import OWN_BUFFERS, PRIVATE, StateLayout
from fedsim.clients.training import Trainer, check_update_clipping
from fedsim.core import ClientData, LocalWork
from fedsim.core.client_hooks import PLAIN, Given
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.personal import PersonalMethod
from fedsim.models import Model
from fedsim.plugins.errors import PluginError, PluginNonFiniteError
from fedsim.plugins.extension_point import PluginConfig
from fedsim.task import Loss


def create_trainer(
    config: Model,
    work: LocalWork,
    data: ClientData,
    seed: int,
    device: str = "cpu",
    loss: Loss | None = None,
    foreign: CustomWorkFactory | None = None,
    method: PersonalMethod | None = None,
) -> Trainer:
    """Return a `PersonalTrainer` for a personalization method, and otherwise a plain `Trainer`."""
    if method is None:
        return Trainer(config, work, data, seed, device, loss, foreign)
    # Only the shared part of an update is clipped, which the trainer of the whole model cannot do.
    whole = Trainer(config, replace(work, clip_update=None), data, seed, device, loss, foreign)
    return PersonalTrainer(whole, method, work.clip_update)


class PersonalTrainer(Trainer, CompositeKernel):
    """Trains clients with a personalization method, and exposes only the shared parameters to the rest of fedsim.

    `layout` and all vectors in arguments and results cover the shared tensors, unless a docstring says otherwise. Each
    node has its own instance (see `with_memory`), which reads its clients' personal states from `memory`. Training
    returns the new states in `LaneResult.personal_state`, and the node stores them for the clients that did not fail.

    Parameters
    ----------
    whole : the trainer of the full model, including its private parameters.
    method : the personalization method.
    clip_update : the norm to which the shared part of each update is clipped, or None.

    Raises
    ------
    ScenarioError : the method does not fit the model.
    """

    name = "personal"

    def __init__(self, whole: Trainer, method: PersonalMethod, clip_update: float | None) -> None:
        vars(self).update(vars(whole))  # The settings and the kernel are those of the whole model.
        self.whole, self.method, self.work = whole, method, replace(self.work, clip_update=clip_update)
        self.segments = find_segments(whole.module, whole.layout, method, self._config.private_patterns)
        self.layout, self.cutter, self.family = self.segments.shared, None, whole
        check_update_clipping(clip_update, self.layout)
        # Custom training and the quadratic problem take and return NumPy arrays.
        self._arrays = CPU if self.plan.kernel in ("custom", "quadratic") else ArrayDevice(self._device)
        self._initial = whole.create_initial_model(*((0,) if getattr(self._config, "per_node", False) else ()))
        self._frozen = self._arrays.put(self.segments.take(self._initial, "frozen"))
        self._state_layout = StateLayout(method, self.segments, self._initial, self._arrays)
        self.state_size = self._state_layout.size
        self.memory = Memory(self.state_size, device=self._arrays)
        self._phases = PhaseTrainers(whole, replace(self.work, clip_update=None), self._seed)
        self._default_adjustments = replace(PLAIN, private=self.segments.find_indices("private"))

    def with_memory(self, memory: Memory) -> PersonalTrainer:
        """Return a copy of this trainer that reads the clients' personal states from `memory`. The model is shared."""
        other = copy(self)
        other.memory = memory
        # A custom method may combine rows, so its results could depend on which lanes are joined.
        is_builtin = not isinstance(self.method, PluginConfig)
        if is_builtin and self.whole.cutter is not None and can_share_stream(self.whole.kernel):
            other.cutter = LaneSplitter(other, self.group, self.work.clip_update)
        return other

    def describe(self) -> str:
        """Return a log line that says how clients train, and how many parameters are shared, private and frozen."""
        segments = self.segments
        counts = {"shared": segments.shared.size, "private": segments.private.size}
        counts["frozen"] = segments.whole.size - sum(counts.values())
        sizes = ", ".join(f"{count:,} {role}" for role, count in counts.items() if count)
        return f"{self.whole.describe()}; {self.method.method} with {sizes} parameters"

    def create_initial_model(self, *numbers: int) -> Parameters:
        """Return the initial values of the parameters and buffers that are shared with the server, as a flat vector."""
        return self.segments.take(self.whole.create_initial_model(*numbers), "shared").copy()

    def complete(self, params: Parameters) -> Parameters:
        """Return a full flat model that has the shared values `params`, and initial values in all other tensors."""
        whole = self._initial.copy()
        self.segments.put(whole, "shared", params)
        return whole

    def to_state_dict(self, params: Parameters) -> dict[str, npt.NDArray[Any]]:
        """Return the `state_dict()` of the model with the shared tensors `params` and initial values elsewhere."""
        return self.whole.to_state_dict(self.complete(params))

    @property
    def example_flops(self) -> float:
        """The FLOPs of the forward pass for one example, including the private layers."""
        return self.whole.example_flops

    @property
    def personal_names(self) -> tuple[str, ...]:
        """The names of the tensors in which a client's personalized model can differ from the server's model."""
        layout = self.segments.whole
        names = layout.names + layout.buffers.writable_names
        if self._state_layout.method_names or type(self.method).model is not PersonalMethod.model:
            return names
        personal_tensors = self.segments.private_names.union(super().personal_names)
        return tuple(name for name in names if name in personal_tensors)

    def client_models(self, params: Parameters, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's full personalized model, and a mask of the clients that have a stored personal state."""
        states, seen = self._read_states(clients)
        parts = self._state_layout.unpack(states)
        models, size = self._assemble_models(params, parts[PRIVATE]), self.segments.whole.size
        state = {name: self._export(parts[name]) for name in self._state_layout.method_names}
        evaluated = self.method.model(self._export(models[:, :size]), state)
        if getattr(evaluated, "shape", None) != (len(clients), size):
            raise PluginError(f"{self.method.method}: `model` must return an array of shape {(len(clients), size)}")
        models[:, :size] = evaluated
        if parts[OWN_BUFFERS].shape[1]:
            models[:, size : size + parts[OWN_BUFFERS].shape[1]] = parts[OWN_BUFFERS]
        return models, seen

    def compute_full_gradients(self, params: Parameters, clients: Ids, round: int) -> npt.NDArray[np.float32]:
        """Return each client's gradient over all its examples, with respect to the shared parameters only."""
        starts = self._assemble_starts(params, self._read_private(clients))
        return self.segments.take(self.whole.compute_full_gradients(starts, clients, round), "shared")

    def compute_losses(self, params: Parameters, clients: Ids) -> Vector:
        """Return each client's mean loss with the shared parameters `params` and its own private parameters."""
        if not self.segments.private_names:
            return self.whole.compute_losses(self.complete(params), clients)
        self.memory.commit()  # This runs between two rounds, when the writes of the last round are still pending.
        single_clients = (clients[row : row + 1] for row in range(len(clients)))
        losses = [
            self.whole.compute_losses(self._assemble_models(params, self._read_private(client))[0], client)
            for client in single_clients
        ]
        return np.concatenate([np.zeros(0), *losses])

    def compute_fisher(
        self, params: Parameters, deltas: Parameters, clients: Ids, personal: Parameters | None = None
    ) -> npt.NDArray[np.float32]:
        """Return each client's diagonal Fisher information at its trained model, for the shared parameters only."""
        assert personal is not None, "`train` returns the new states"
        whole = self._assemble_models(params, self._state_layout.unpack(personal)[PRIVATE])[
            :, : self.segments.whole.size
        ]
        self.segments.put(whole, "shared", params[: self.layout.size] + deltas)
        origin = np.zeros(self.segments.whole.size, np.float32)
        return self.segments.take(self.whole.compute_fisher(origin, whole, clients), "shared")

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        kept: npt.NDArray[np.float32] | None = None,
        given: Given = PLAIN,
        foreign: CustomWorkInputs | None = None,
    ) -> LaneResult:
        """Train a group of clients with the personalization method.

        Return their shared updates and new personal states.
        """
        assert kept is None, "only gossip keeps optimizer states, and gossip is not personalized"
        run = partial(self._phases.train, clients, round, self._extend_to_full_model(given), foreign)
        return self._apply_method(run, params, self._read_states(clients)[0], round)

    def train_together(
        self, lanes: Sequence[Lane], lane_adjustments: Sequence[Given], batcher: LaneBatcher
    ) -> list[LaneResult]:
        """Train several groups of clients with one call of the personalization method, with unchanged results."""
        trainers = [cast(PersonalTrainer, lane.kernel) for lane in lanes]
        states = np.concatenate(
            [trainer._read_states(lane.clients)[0] for trainer, lane in zip(trainers, lanes, strict=True)]
        )
        lane_starts = [
            lane.params if given.start is None else given.start
            for lane, given in zip(lanes, lane_adjustments, strict=True)
        ]
        starts = lane_starts[0]
        if any(start is not starts for start in lane_starts):
            shapes = [(len(lane.clients), self.layout.total) for lane in lanes]
            starts = np.concatenate([np.broadcast_to(*pair) for pair in zip(lane_starts, shapes, strict=True)])
        run = partial(self._phases.train_together, lanes, [*map(self._extend_to_full_model, lane_adjustments)], batcher)
        result = self._apply_method(run, starts, states, lanes[0].round)
        return [result.at(rows) for rows in list_rows(lanes)]

    def _apply_method(
        self, run: Callable[[Phase], LaneResult], starts: Parameters, states: Rows, round: int
    ) -> LaneResult:
        """Call the personalization method's `train`, given the clients' shared parameters and their personal states."""
        parts = self._state_layout.unpack(states)
        start = self._assemble_starts(starts, parts[PRIVATE])
        lane = TrainingLane(run, self.segments, self._arrays, round, start, parts, self._export)
        self.method.train(lane)
        result, parts = lane.finish()
        states = self._state_layout.pack(parts, len(states))
        # A sum is finite only if all its terms are, and it is faster to compute than a test of each term.
        if not isfinite(as_tensor(states).sum()):
            raise PluginNonFiniteError(
                f"{self.method.method}: a client's personal parameters are not finite; lower the learning rate"
            )
        return replace(result, personal=states)

    def _read_states(self, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's personal state, and a mask of those that have one stored.

        Others get the initial state.
        """
        positions, rows = self.memory.read(clients)
        seen = np.zeros(len(clients), bool)
        seen[positions] = True
        if len(positions) < len(clients):
            stored, rows = rows, np.broadcast_to(self._state_layout.initial, (len(clients), self.state_size)).copy()
            rows[positions] = stored
        return rows, seen

    def _read_private(self, clients: Ids) -> Rows:
        return self._state_layout.unpack(self._read_states(clients)[0])[PRIVATE]

    def _assemble_models(self, shared: Parameters, private: Rows) -> Rows:
        """Combine shared, private and frozen tensors into one full flat model per client."""
        whole = as_array(torch.empty((len(private), self.segments.whole.total), device=self._arrays.device))
        self.segments.put(whole, "shared", shared)
        self.segments.put(whole, "private", private)
        self.segments.put(whole, "frozen", self._frozen)
        return whole

    def _assemble_starts(self, shared: Parameters, private: Rows) -> Rows:
        """Return the clients' full starting models: one row per client, or one vector if all are equal."""
        if self.segments.all_shared:
            return shared
        if shared.ndim == 1 and not private.shape[1]:
            model: Rows = self._assemble_models(shared, private[:1])[0]
            return model
        return self._assemble_models(shared, private)

    def _extend_to_full_model(self, given: Given) -> Given:
        """Extend a strategy's training adjustments from the shared parameters to the full model, with zero padding."""

        def pad(rows: Rows) -> Rows:
            whole = np.zeros((*rows.shape[:-1], self.segments.whole.size), rows.dtype, like=rows)
            self.segments.put(whole, "shared", rows)
            return whole

        if given is PLAIN:
            return self._default_adjustments  # Lanes that share this object are joined without a comparison.
        given = replace(given, start=None, private=self._default_adjustments.private)
        if self.segments.all_shared:
            return given
        if given.pace is not None and given.pace.last is not None:
            stored = cast("Rows | torch.Tensor", given.pace.last)  # On a GPU, `AdaptiveRates` needs a tensor.
            last = cast(Rows, gpu_tensor(pad(as_array(stored)))) if isinstance(stored, torch.Tensor) else pad(stored)
            given = replace(given, pace=replace(given.pace, last=last))
        return given if given.shift is None else replace(given, shift=pad(given.shift))

    def _export(self, rows: Rows) -> Rows:
        """Prepare an array for the personalization method. A custom method gets a NumPy copy, which it may modify."""
        return np.array(deepcopy(rows)) if isinstance(self.method, PluginConfig) else rows
