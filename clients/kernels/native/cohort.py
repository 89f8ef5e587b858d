"""Let clients with hooks on the loss or the gradient take their steps together, and replay the hooks from a tape.

Each client has a workspace of its own, in which the library runs its layers. A replay gives the bits of the step that
calls the hooks, the *eager* step. So any step can be eager, and a result depends neither on the other clients nor on
what this process has recorded. As in the kernel `graphs`, a `Watch` looks for side effects, two recordings must have
the same operations, and replays are compared with eager steps.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.graphs.rehearsal import DIFFERS, REPLAY_DIFFERS, NotReplayableError
from fedsim.clients.kernels.graphs.watch import Watch
from fedsim.clients.kernels.native.arrays import Floats, as_floats
from fedsim.clients.kernels.native.client import Client, Lane, Workspace
from fedsim.clients.kernels.native.recording import record_step
from fedsim.clients.kernels.native.replay import Replay, Values
from fedsim.clients.kernels.native.stacking import has_same_bits
from fedsim.clients.kernels.step_hooks.checks import find_hook_methods, is_interruption
from fedsim.clients.kernels.step_hooks.replayed_step import describe_hooks
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import Reports, Step
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Vector

log = logging.getLogger(__name__)

MAX_CLIENTS = 16
CACHE_BYTES = 1 << 23
"""The weights and activations of the clients that step together take about so much memory."""
EAGER_USES = 24
"""A batch of an unusual size is recorded after so many steps, which take about as long as recording it."""
MAX_TAPES = 32
FIRST_COMPARISONS = 3
"""So many of a tape's first replays are compared with an eager step."""

Result = tuple[Tensor, Tensor, Reports]
"""A step's loss, its gradient and its reports. The gradient is empty if the library has taken the step."""


class RepeatInTurnError(Exception):
    """The clients must train again, one after the other and without replays."""


@dataclass
class Member:
    """One client of a lane, with the places for its update and for the sum of its losses."""

    lane: Lane
    row: int
    start: Floats
    delta: Floats
    losses: Vector


@dataclass(eq=False)
class _Seat:
    """A member while it trains."""

    member: Member
    hooks: LaneHooks
    client: Client
    steps: Iterator[Step]
    hooks_kind: Hashable
    step: Step = field(init=False)


@dataclass
class _Recorded:
    replay: Replay
    report_names: list[str]
    comparisons_left: int = FIRST_COMPARISONS


class Cohort:
    """Trains the members of a kernel's lanes.

    Attributes
    ----------
    width : the most clients that take a step together.
    replays : how many steps were replayed, by the number of clients that took them together.
    """

    def __init__(self, space: Workspace) -> None:
        program = space.plan.program
        runner = space.runner
        self.replays: Counter[int] = Counter()
        self._spaces = [space]
        self._watch = Watch(runner.module, None, runner.loss)
        if program.dropouts or program.batch_norms or program.statistics.size:
            self._watch.obstacle = "the model has dropout or batch normalization"
        activations = sum(node.output.example_stride for node in program.nodes) * runner.work.batch_size
        self.width = min(MAX_CLIENTS, max(1, CACHE_BYTES // (4 * (runner.layout.size + activations))))
        self._recorded: dict[Hashable, _Recorded] = {}
        self._uses: Counter[Hashable] = Counter()
        self._steady: dict[Hashable, tuple[list[_Seat], Values]] = {}
        self._must_compare = False
        self._is_in_turn = True

    @property
    def obstacle(self) -> str | None:
        """Why no step is replayed, or None."""
        return self._watch.obstacle

    def accepts(self, adjustments: TrainingAdjustments) -> bool:
        """Whether a replay might stand for the steps of a lane."""
        hooks = adjustments.step_hooks
        if not hooks or self.obstacle is not None or adjustments.on_step is not None:
            return False
        # Such a hook runs in Python in any case, and the later ones may depend on what it does there.
        if find_hook_methods(hooks, "adjust_batch"):
            return False
        methods = find_hook_methods(hooks, "adjust_loss") + find_hook_methods(hooks, "adjust_gradient")
        return bool(methods) and not any(method.hook.replaces_gradient for method in methods)

    def train(self, members: Sequence[Member]) -> None:
        """Write the members' updates and losses, or raise RepeatInTurnError. Their lanes' hooks must be open."""
        lanes = {id(member.lane): member.lane.hooks for member in members if member.lane.hooks is not None}
        kinds = {key: describe_hooks(hooks) for key, hooks in lanes.items()}
        methods = [method for hooks in lanes.values() for method in hooks.loss_hooks + hooks.gradient_hooks]
        self._watch.begin_group(list({id(method.hook): method.hook for method in methods}.values()))
        self._must_compare = bool(self._watch.steps_to_watch)
        self._is_in_turn = True
        waiting = list(members)
        try:
            while waiting:
                count = self._choose_count(len(waiting))
                self._is_in_turn &= count == 1
                seats = [self._seat(member, k, kinds[id(member.lane)]) for k, member in enumerate(waiting[:count])]
                del waiting[:count]
                self._train_together(seats)
        except Exception as error:
            if self._is_in_turn or is_interruption(error):
                raise
            # Training in turn raises the error of the first client that has one.
            raise RepeatInTurnError from error
        finally:
            self._steady.clear()

    def _choose_count(self, waiting: int) -> int:
        # Until a tape exists, the hooks may have side effects whose order matters.
        if self.obstacle is not None or not self._recorded:
            return 1
        groups = -(-waiting // self.width)
        return -(-waiting // groups)

    def _seat(self, member: Member, index: int, hooks_kind: Hashable) -> _Seat:
        if index == len(self._spaces):
            self._spaces.append(self._spaces[0].copy())
        hooks = member.lane.hooks
        assert hooks is not None
        client = Client(self._spaces[index], member.lane, member.row, member.start, np.empty(0, np.float32))
        return _Seat(member, hooks, client, client.begin_steps(hooks), hooks_kind)

    def _train_together(self, seats: list[_Seat]) -> None:
        active = seats
        while active:
            by_kind = defaultdict(list)
            for seat in active:
                if (step := next(seat.steps, None)) is not None:
                    seat.step = step
                    by_kind[seat.hooks_kind, step.x.shape, step.y.shape].append(seat)
            for kind, alike in by_kind.items():
                self._take_step(kind, alike)
            active = [seat for alike in by_kind.values() for seat in alike]
        for seat in seats:
            seat.client.write_update(seat.member.delta)

    def _take_step(self, kind: Hashable, seats: list[_Seat]) -> None:
        while seats and (kind not in self._recorded or self.obstacle is not None):
            seat, *seats = seats
            if self._is_worth_recording(kind, seat):
                self._record(kind, seat)
            self._finish_step(seat, self._run_eagerly(seat))
        if not seats:
            return
        self._is_in_turn = False
        recorded = self._recorded[kind]
        # In a first step the weights are still the global ones, and many terms vanish.
        is_telling = seats[0].step.number > 1 or seats[0].step.is_last
        if recorded.comparisons_left or (self._must_compare and is_telling):
            results = self._replay_and_compare(kind, seats)
        else:
            results = self._replay(kind, seats)
        self.replays[len(seats)] += len(seats)
        for seat, result in zip(seats, results, strict=True):
            self._finish_step(seat, result)

    def _finish_step(self, seat: _Seat, result: Result) -> None:
        loss, gradient, reports = result
        member = seat.member
        number = seat.step.number
        for name, value in reports.items():
            if seat.hooks.report_shapes.setdefault(name, value.shape) != value.shape:
                raise RepeatInTurnError
        seat.hooks.record_step([member.row], number, {name: value[None] for name, value in reports.items()})
        member.losses[member.row] += loss.item()
        seat.client.finish_step(number, as_floats(gradient.numpy()))

    def _run_eagerly(self, seat: _Seat) -> Result:
        hooks = seat.hooks
        step = seat.step.copy_with(reports={})
        is_watched = self._watch.steps_to_watch and self.obstacle is None
        hooks.seed_generators(step, "draws")
        try:
            with self._watch.watching(hooks.derive_key(step, "draws")) if is_watched else nullcontext():
                loss, gradient = step.compute_gradient(hooks.gradient_hooks)
        except NotReplayableError as error:
            self._give_up(str(error))
        return loss, gradient, step.reports

    def _is_worth_recording(self, kind: Hashable, seat: _Seat) -> bool:
        if self.obstacle is not None or self._watch.steps_to_watch or len(self._recorded) == MAX_TAPES:
            return False
        self._uses[kind] += 1
        size = len(seat.step.x)
        is_usual = size == seat.step.batch_size or not self._recorded
        return size > 0 and (is_usual or self._uses[kind] > EAGER_USES)

    def _record(self, kind: Hashable, seat: _Seat) -> None:
        """Record a step. The second recording of a kind, which has other examples, confirms the first."""
        known = self._watch.operations
        try:
            tape, outputs, report_names = record_step(seat.step, seat.client.model)
        except NotReplayableError as error:
            self._give_up(str(error))
            return
        if kind not in known:
            known[kind] = tape.operations
        elif known[kind] != tape.operations:
            self._give_up(DIFFERS)
        else:
            replay = Replay(tape, outputs)
            self._recorded[kind] = _Recorded(replay, report_names)
            # One client's vectors then stay in the cache, which saves more than stacking the few small operations.
            if replay.reads_long_vectors:
                self.width = 1

    def _replay(self, kind: Hashable, seats: list[_Seat]) -> list[Result]:
        recorded = self._recorded[kind]
        steps = [seat.step for seat in seats]
        if kind not in self._steady or self._steady[kind][0] != seats:
            self._steady[kind] = seats, recorded.replay.prepare(steps)
        outputs = recorded.replay.run(self._steady[kind][1], steps, [seat.client.model for seat in seats])
        names = recorded.report_names
        return [(loss, gradient, dict(zip(names, reports, strict=True))) for loss, gradient, *reports in outputs]

    def _replay_and_compare(self, kind: Hashable, seats: list[_Seat]) -> list[Result]:
        recorded = self._recorded[kind]
        # Each comparison takes another place in the group.
        index = self.replays.total() // len(seats) % len(seats)
        vectors = seats[index].client.list_changing_vectors()
        before = [vector.copy() for vector in vectors]
        results = self._replay(kind, seats)
        replayed = [tensor.clone() for tensor in _list_tensors(results[index], vectors)]
        for vector, values in zip(vectors, before, strict=True):
            np.copyto(vector, values)
        results[index] = self._run_eagerly(seats[index])
        eager = _list_tensors(results[index], vectors)
        if len(eager) != len(replayed) or not all(map(has_same_bits, eager, replayed)):
            self._give_up(REPLAY_DIFFERS)
        recorded.comparisons_left = max(0, recorded.comparisons_left - 1)
        self._must_compare &= seats[0].step.number == 1
        return results

    def _give_up(self, obstacle: str) -> None:
        log.debug("training: the hooks run for one client at a time, because %s", obstacle)
        self._watch.obstacle = obstacle
        if not self._is_in_turn:
            raise RepeatInTurnError


def _list_tensors(result: Result, vectors: Sequence[Floats]) -> list[Tensor]:
    loss, gradient, reports = result
    return [loss, gradient, *reports.values(), *map(torch.from_numpy, vectors)]
