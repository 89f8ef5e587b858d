"""The trainer of a personalized run. To the rest of fedsim, its model consists of the shared tensors only."""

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
    """Trains whole models with the trainer `whole`, but exposes only their shared tensors to the rest of fedsim.

    `layout` and all vectors in arguments and results cover the shared tensors, unless a method says otherwise. Each
    node has its own instance (`with_memory`), which reads the states of the node's clients from `memory`. The new
    states are returned in `LaneResult.personal`, and the node stores those of the clients that delivered.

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
        self._states = StateLayout(method, self.segments, self._initial, self._arrays)
        self.state_size = self._states.size
        self.memory = Memory(self.state_size, device=self._arrays)
        self._phases = PhaseTrainers(whole, replace(self.work, clip_update=None), self._seed)
        self._plain = replace(PLAIN, private=self.segments.find_indices("private"))

    def with_memory(self, memory: Memory) -> PersonalTrainer:
        """Return a trainer that shares this one's model and kernels, and reads the clients' states from `memory`."""
        other = copy(self)
        other.memory = memory
        # A custom method may combine rows, so its results could depend on which lanes are joined.
        is_builtin = not isinstance(self.method, PluginConfig)
        if is_builtin and self.whole.cutter is not None and can_share_stream(self.whole.kernel):
            other.cutter = LaneSplitter(other, self.group, self.work.clip_update)
        return other

    def describe(self) -> str:
        """Return how clients train, and which tensors they do not send."""
        segments = self.segments
        counts = {"shared": segments.shared.size, "private": segments.private.size}
        counts["frozen"] = segments.whole.size - sum(counts.values())
        sizes = ", ".join(f"{count:,} {role}" for role, count in counts.items() if count)
        return f"{self.whole.describe()}; {self.method.method} with {sizes} parameters"

    def create_initial_model(self, *numbers: int) -> Parameters:
        """Return the initial shared tensors."""
        return self.segments.take(self.whole.create_initial_model(*numbers), "shared").copy()

    def complete(self, params: Parameters) -> Parameters:
        """Return the whole model with the shared tensors `params`, and the initial values of all others."""
        whole = self._initial.copy()
        self.segments.put(whole, "shared", params)
        return whole

    def to_state_dict(self, params: Parameters) -> dict[str, npt.NDArray[Any]]:
        """Return the `state_dict()` of the model with the shared tensors `params` and initial values elsewhere."""
        return self.whole.to_state_dict(self.complete(params))

    @property
    def example_flops(self) -> float:
        """The forward FLOPs per example of the whole model."""
        return self.whole.example_flops

    @property
    def personal_names(self) -> tuple[str, ...]:
        """The tensors in which `client_models` can differ from the server's model."""
        layout = self.segments.whole
        names = layout.names + layout.buffers.writable_names
        if self._states.method_names or type(self.method).model is not PersonalMethod.model:
            return names
        own = self.segments.private_names.union(super().personal_names)
        return tuple(name for name in names if name in own)

    def client_models(self, params: Parameters, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return the whole model that the method evaluates for each client, and whether the client has a state."""
        states, seen = self._read(clients)
        parts = self._states.unpack(states)
        models, size = self._assemble(params, parts[PRIVATE]), self.segments.whole.size
        state = {name: self._export(parts[name]) for name in self._states.method_names}
        found = self.method.model(self._export(models[:, :size]), state)
        if getattr(found, "shape", None) != (len(clients), size):
            raise PluginError(f"{self.method.method}: `model` must return an array of shape {(len(clients), size)}")
        models[:, :size] = found
        if parts[OWN_BUFFERS].shape[1]:
            models[:, size : size + parts[OWN_BUFFERS].shape[1]] = parts[OWN_BUFFERS]
        return models, seen

    def compute_full_gradients(self, params: Parameters, clients: Ids, round: int) -> npt.NDArray[np.float32]:
        """Return the gradient (C, d) of each client's objective with respect to the shared parameters."""
        starts = self._assemble_starts(params, self._read_private(clients))
        return self.segments.take(self.whole.compute_full_gradients(starts, clients, round), "shared")

    def compute_losses(self, params: Parameters, clients: Ids) -> Vector:
        """Return each client's mean loss (C,) under the shared tensors `params` and its own private ones."""
        if not self.segments.private_names:
            return self.whole.compute_losses(self.complete(params), clients)
        self.memory.commit()  # This runs between two rounds, when the writes of the last round are still pending.
        each = (clients[place : place + 1] for place in range(len(clients)))
        found = [self.whole.compute_losses(self._assemble(params, self._read_private(one))[0], one) for one in each]
        return np.concatenate([np.zeros(0), *found])

    def compute_fisher(
        self, params: Parameters, deltas: Parameters, clients: Ids, personal: Parameters | None = None
    ) -> npt.NDArray[np.float32]:
        """Return the shared part of the Fisher information (C, d) at the trained models of a lane."""
        assert personal is not None, "`train` returns the new states"
        whole = self._assemble(params, self._states.unpack(personal)[PRIVATE])[:, : self.segments.whole.size]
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
        """Train one lane with the personalization method. Return the shared updates and the new states."""
        assert kept is None, "only gossip keeps optimizer states, and gossip is not personalized"
        run = partial(self._phases.train, clients, round, self._widen(given), foreign)
        return self._apply_method(run, params, self._read(clients)[0], round)

    def train_together(self, lanes: Sequence[Lane], givens: Sequence[Given], streams: LaneBatcher) -> list[LaneResult]:
        """Train the lanes of several nodes with one call of the method, with the results of each lane alone."""
        trainers = [cast(PersonalTrainer, lane.kernel) for lane in lanes]
        states = np.concatenate([one._read(lane.clients)[0] for one, lane in zip(trainers, lanes, strict=True)])
        each = [lane.params if given.start is None else given.start for lane, given in zip(lanes, givens, strict=True)]
        starts = each[0]
        if any(start is not starts for start in each):
            shapes = [(len(lane.clients), self.layout.total) for lane in lanes]
            starts = np.concatenate([np.broadcast_to(*pair) for pair in zip(each, shapes, strict=True)])
        run = partial(self._phases.train_together, lanes, [*map(self._widen, givens)], streams)
        result = self._apply_method(run, starts, states, lanes[0].round)
        return [result.at(rows) for rows in list_rows(lanes)]

    def _apply_method(
        self, run: Callable[[Phase], LaneResult], starts: Parameters, states: Rows, round: int
    ) -> LaneResult:
        """Call the method's `train` for clients with the shared tensors `starts` and the states (C, s)."""
        parts = self._states.unpack(states)
        start = self._assemble_starts(starts, parts[PRIVATE])
        lane = TrainingLane(run, self.segments, self._arrays, round, start, parts, self._export)
        self.method.train(lane)
        result, parts = lane.finish()
        states = self._states.pack(parts, len(states))
        # A sum is finite only if all its terms are, and it is faster to compute than a test of each term.
        if not isfinite(as_tensor(states).sum()):
            raise PluginNonFiniteError(f"{self.method.method}: the client's personal parameters are not finite")
        return replace(result, personal=states)

    def _read(self, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return the clients' states (C, s), and which clients have one. The others get the initial state."""
        places, rows = self.memory.read(clients)
        seen = np.zeros(len(clients), bool)
        seen[places] = True
        if len(places) < len(clients):
            stored, rows = rows, np.broadcast_to(self._states.initial, (len(clients), self.state_size)).copy()
            rows[places] = stored
        return rows, seen

    def _read_private(self, clients: Ids) -> Rows:
        return self._states.unpack(self._read(clients)[0])[PRIVATE]

    def _assemble(self, shared: Parameters, private: Rows) -> Rows:
        """Return whole models (C, d + b) from the clients' private tensors, and shared ones that may be common."""
        whole = as_array(torch.empty((len(private), self.segments.whole.total), device=self._arrays.device))
        self.segments.put(whole, "shared", shared)
        self.segments.put(whole, "private", private)
        self.segments.put(whole, "frozen", self._frozen)
        return whole

    def _assemble_starts(self, shared: Parameters, private: Rows) -> Rows:
        """Like `_assemble`, but return a single model (d + b,) if it is the same for all clients."""
        if self.segments.all_shared:
            return shared
        if shared.ndim == 1 and not private.shape[1]:
            model: Rows = self._assemble(shared, private[:1])[0]
            return model
        return self._assemble(shared, private)

    def _widen(self, given: Given) -> Given:
        """Convert a strategy's training inputs to the whole model. They do not affect the other tensors."""

        def pad(rows: Rows) -> Rows:
            whole = np.zeros((*rows.shape[:-1], self.segments.whole.size), rows.dtype, like=rows)
            self.segments.put(whole, "shared", rows)
            return whole

        if given is PLAIN:
            return self._plain  # Streams compare the settings of lanes only if they are different objects.
        given = replace(given, start=None, private=self._plain.private)
        if self.segments.all_shared:
            return given
        if given.pace is not None and given.pace.last is not None:
            stored = cast("Rows | torch.Tensor", given.pace.last)  # On a GPU, `AdaptiveRates` needs a tensor.
            last = cast(Rows, gpu_tensor(pad(as_array(stored)))) if isinstance(stored, torch.Tensor) else pad(stored)
            given = replace(given, pace=replace(given.pace, last=last))
        return given if given.shift is None else replace(given, shift=pad(given.shift))

    def _export(self, rows: Rows) -> Rows:
        """Return an array as the method gets it. A custom method gets a NumPy copy, which it may modify."""
        return np.array(deepcopy(rows)) if isinstance(self.method, PluginConfig) else rows
