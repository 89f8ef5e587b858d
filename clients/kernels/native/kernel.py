"""Train a lane's clients with the native library: in one call, as a cohort with hooks, or one after the other."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.native.arrays import LINE, Floats, allocate, as_floats, round_up
from fedsim.clients.kernels.native.batches import draw_lane_batches
from fedsim.clients.kernels.native.client import Client, Lane, Workspace
from fedsim.clients.kernels.native.cohort import Cohort, Member, RepeatInTurnError
from fedsim.clients.kernels.native.plan import NativePlan
from fedsim.clients.kernels.native.whole_lane import WholeLane
from fedsim.clients.kernels.stacked_parameters import (
    flatten_optimizer_state,
    unflatten_optimizer_state,
)
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.runner import open_step_hooks
from fedsim.clients.lasting_rows import is_long, mark_lasting
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.vector_pool import VectorPool
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers


class LaneRequest(NamedTuple):
    """The arguments of `NativeKernel.train` that differ between the lanes of a round."""

    params: Parameters
    clients: Ids
    adjustments: TrainingAdjustments


class NativeKernel:
    """Trains clients with the native library. `runner` has the module, the loss, the data and the settings."""

    name = "native"

    def __init__(self, plan: NativePlan, runner: StepHookRunner, module_buffers: ModuleBuffers | None) -> None:
        self._space = Workspace(plan, runner)
        self._whole_lane = WholeLane(self._space)
        self._module_buffers = module_buffers
        self._deltas = np.empty((0, runner.layout.size), np.float32)
        self._pool = VectorPool()
        self._slots = np.empty((0, 0), np.float32)

    def trains_in_one_call(self, adjustments: TrainingAdjustments = NO_ADJUSTMENTS) -> bool:
        """Whether no step needs Python, so that one call of the library can train many clients."""
        return self._module_buffers is None and self._whole_lane.accepts(adjustments)

    def has_replayed(self) -> bool:
        """Whether the hooks have passed for a replay so far, so that the order of their calls does not matter."""
        return "cohort" in vars(self) and self.cohort.obstacle is None and bool(self.cohort.replays)

    def gains_from_joining(self) -> bool:
        """Whether the lanes of several nodes train faster together."""
        return self.trains_in_one_call() or self.has_replayed()

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: Floats | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        out: Floats | None = None,
    ) -> LaneResult:
        """As `Kernel.train`. The updates go to `out` if it is given."""
        request = LaneRequest(params, clients, adjustments)
        deltas = self._allocate_updates(len(clients), self._space.runner.layout.size) if out is None else out
        if self.trains_as_cohort(adjustments) and (
            results := self.train_cohort([request], round, deltas, optimizer_state)
        ):
            return results[0]
        lane = self._open_lane(request, round, *self._load_optimizer_state(len(clients), optimizer_state))
        losses = np.zeros(len(clients))
        trained = self._whole_lane.train(lane, params, deltas, losses) if self.trains_in_one_call(adjustments) else 0
        buffers = self._train_in_turn(lane, trained, round, params, deltas, losses) if trained < len(clients) else []
        return _build_result(lane, deltas, losses, optimizer_state, buffers)

    @cached_property
    def cohort(self) -> Cohort:
        return Cohort(self._space)

    def trains_as_cohort(self, adjustments: TrainingAdjustments) -> bool:
        """Whether the clients may take their steps together, and replay their hooks."""
        if not adjustments.step_hooks or self._module_buffers is not None or is_long(len(self._space.weights)):
            return False
        return self.cohort.accepts(adjustments)

    def train_cohort(
        self, requests: Sequence[LaneRequest], round: int, deltas: Floats, optimizer_state: Floats | None = None
    ) -> list[LaneResult] | None:
        """Train some lanes together, or return None if they must train in turn. Only a single lane can have a state."""
        runner = self._space.runner
        slots, earlier_steps = self._load_optimizer_state(len(deltas), optimizer_state)
        lanes: list[tuple[Lane, Floats, Vector]] = []
        members: list[Member] = []
        self._prepare_hooks()
        with ExitStack() as stack:
            for request in requests:
                params, clients, adjustments = request
                rows = slice(len(members), len(members) + len(clients))
                lane = self._open_lane(request, round, slots[rows], earlier_steps)
                is_nested = bool(lanes) and _list_hooks(adjustments) == _list_hooks(requests[0].adjustments)
                hooks = open_step_hooks(runner, adjustments, params, clients, round, is_nested=is_nested)
                lane.hooks = stack.enter_context(hooks)
                losses = np.zeros(len(clients))
                lanes.append((lane, deltas[rows], losses))
                for row, delta in enumerate(deltas[rows]):
                    start = as_floats(params if params.ndim == 1 else params[row])
                    members.append(Member(lane, row, start[: runner.layout.size], delta, losses))
            try:
                self.cohort.train(members)
            except RepeatInTurnError:
                return None
        return [_build_result(*lane, optimizer_state, []) for lane in lanes]

    def _prepare_hooks(self) -> None:
        # The module must be traced before its layers are watched for features.
        _ = self._space.hooked_networks

    def _open_lane(self, request: LaneRequest, round: int, slots: Floats, earlier_steps: Tensor | None) -> Lane:
        runner = self._space.runner
        _, clients, adjustments = request
        counts = runner.source.example_counts[clients]
        batches = draw_lane_batches(runner.work, runner.seed, round, clients, counts, adjustments)
        settings = self._space.settings.for_round(round, adjustments)
        return Lane(clients, batches, settings, adjustments, slots, earlier_steps)

    def _train_in_turn(
        self, lane: Lane, first: int, round: int, params: Parameters, deltas: Floats, losses: Vector
    ) -> list[Floats]:
        """Train the clients from the row `first` on, and return their buffers."""
        runner = self._space.runner
        statistics = self._space.plan.program.statistics
        size = runner.layout.size
        buffers = []
        if lane.adjustments.step_hooks:
            self._prepare_hooks()
        with (
            random_generators.restoring_generators() if self._space.is_random else nullcontext(),
            open_step_hooks(runner, lane.adjustments, params, lane.clients, round) as lane.hooks,
        ):
            for row in range(first, len(lane.clients)):
                model = as_floats(params if params.ndim == 1 else params[row])
                if self._module_buffers is not None:
                    self._module_buffers.load(torch.tensor(model[size:]))
                client = Client(self._space, lane, row, model[:size], statistics.read())
                losses[row] = client.train(deltas[row])
                if self._module_buffers is not None:
                    statistics.write(client.statistics)
                    buffers.append(self._module_buffers.read().numpy())
        return buffers

    def _allocate_updates(self, count: int, size: int) -> Floats:
        if count == 1 and is_long(size):
            return mark_lasting(self._space.plan.program.allocate_vector(pool=self._pool))
        if len(self._deltas) < count:
            self._deltas = allocate(count * size).reshape(count, size)
        return self._deltas[:count]

    def _load_optimizer_state(self, count: int, state: Floats | None) -> tuple[Floats, Tensor | None]:
        size = self._space.runner.layout.size
        vectors = self._space.settings.optimizer.num_state_vectors
        if len(self._slots) < count:
            width = round_up(vectors * size, LINE)
            self._slots = self._space.plan.program.allocate_vector(count * width).reshape(count, width)[
                :, : vectors * size
            ]
        slots = self._slots[:count]
        if state is None or not vectors:
            slots.fill(0)
            return slots, None
        stored, steps = unflatten_optimizer_state(state, size, vectors)
        slots[:] = stored.reshape(count, -1)
        return slots, None if steps is None else torch.from_numpy(steps)


def _list_hooks(adjustments: TrainingAdjustments) -> list[int]:
    return [id(hook) for hook, _ in adjustments.step_hooks]


def _build_result(
    lane: Lane, deltas: Floats, losses: Vector, optimizer_state: Floats | None, buffers: list[Floats]
) -> LaneResult:
    steps = lane.batches.steps
    return LaneResult(
        clients=lane.clients,
        deltas=deltas,
        losses=losses / np.maximum(steps, 1),
        steps=steps,
        examples=lane.batches.examples,
        optimizer_state=flatten_optimizer_state(lane.settings.optimizer, lane.slots, steps, optimizer_state),
        buffers=np.stack(buffers) if buffers else None,
        reports=None if lane.hooks is None else lane.hooks.read_reports(),
    )
