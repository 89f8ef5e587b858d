"""Run the phases of a personalization method, each of which is one pass of a kernel over some clients' batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

import numpy as np

from fedsim.clients.custom.kernel import CustomWorkInputs
from fedsim.clients.formats import Rows
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.stream import Lane, LaneBatcher, train_together
from fedsim.clients.training import Trainer
from fedsim.core import LocalWork, rng
from fedsim.core.client_hooks import Given, StepHook
from fedsim.core.contracts import Ids
from fedsim.core.personal import with_length


def derive_batch_seed(seed: int, batches: str | None) -> int:
    """Return the seed of a named sequence of batches. None stands for the round's usual batches."""
    return seed if batches is None else rng.digest(seed, f"personal.{batches}") >> 65  # A scenario's seed has 63 bits.


@dataclass(frozen=True, kw_only=True)
class Phase:
    """One call of `PersonalLane.train` or `train_copy` for C clients.

    Attributes
    ----------
    start : (C, d + b) whole models, or (d + b,) if all clients have the same.
    is_copy : whether a second model trains, to which the strategy's inputs do not apply.
    epochs, steps, batches : see `PersonalLane.train`.
    frozen, on_step, shift, decay : see `Given`.
    """

    start: Rows
    is_copy: bool
    epochs: int | None
    steps: int | None
    batches: str | None
    frozen: frozenset[int]
    on_step: StepHook | None = None
    shift: Rows | None = None
    decay: float = 0.0

    def combine(self, given: Given, rows: slice) -> Given:
        """Merge this phase's settings with the strategy's training inputs `given`, for the clients in `rows`."""
        if self.is_copy:
            shift = None if self.shift is None else self.shift[rows]
            return Given(shift, taken=given.taken, draws=given.draws, frozen=self.frozen, decay=self.decay)
        if (hook := self.on_step) is not None:
            given = replace(given, on_step=lambda step: hook(replace(step, rows=step.rows + rows.start)))
        return replace(given, frozen=given.frozen | self.frozen) if self.frozen else given


class PhaseTrainers:
    """The trainers of the whole model for all phases, which differ in their number of steps and in their batches."""

    def __init__(self, whole: Trainer, work: LocalWork, seed: int) -> None:
        self._whole, self._work, self._seed = whole, work, seed
        self._trainers: dict[tuple[bool, int | None, int | None, str | None], Trainer] = {}

    def train(
        self, clients: Ids, round: int, given: Given, foreign: CustomWorkInputs | None, phase: Phase
    ) -> LaneResult:
        """Run a phase for one lane. The result is valid until the next call."""
        given = phase.combine(given, slice(0, len(clients)))
        return self._get_trainer(phase).train(phase.start, clients, round, None, given, foreign)

    def train_together(
        self, lanes: Sequence[Lane], givens: Sequence[Given], streams: LaneBatcher, phase: Phase
    ) -> LaneResult:
        """Run a phase for several lanes in one batch, with the same results as for each lane alone."""
        kernel, parts = self._get_trainer(phase).kernel, []
        for lane, given, rows in zip(lanes, givens, list_rows(lanes), strict=True):
            start = phase.start if phase.start.ndim == 1 else phase.start[rows]
            combined = phase.combine(given, rows)
            parts.append(Lane(kernel, start, lane.clients, lane.round, lane.capacity, _constant(combined)))
        results = []
        for result in train_together(parts, streams):
            if isinstance(result, Exception):
                raise result
            results.append(result)
        fields = zip(*((one.clients, one.deltas, one.losses, one.steps, one.examples) for one in results), strict=True)
        clients, deltas, losses, steps, examples = map(np.concatenate, fields)
        return LaneResult(clients, deltas, losses, steps, examples)

    def _get_trainer(self, phase: Phase) -> Trainer:
        key = phase.is_copy, phase.epochs, phase.steps, phase.batches
        if key not in self._trainers:
            work = replace(self._work, proximal_mu=0.0) if phase.is_copy else self._work
            work = with_length(work, phase.epochs, phase.steps)
            usual = work == self._work and phase.batches is None
            seed = derive_batch_seed(self._seed, phase.batches)
            self._trainers[key] = self._whole if usual else self._whole.with_work(work, seed)
        return self._trainers[key]


def list_rows(lanes: Sequence[Lane]) -> list[slice]:
    """Return the rows of each lane among the clients of all lanes."""
    return [slice(*ends) for ends in pairwise((0, *accumulate(len(lane.clients) for lane in lanes)))]


def _constant(given: Given) -> Callable[[Ids], Given]:
    return lambda _: given
