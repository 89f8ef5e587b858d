"""Look ahead in a buffered server's schedule, without training."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import cycle

import numpy as np

from fedsim.core.contracts import Cohort, Ids
from fedsim.participation.buffered.jobs import ArrivalSchedule, ScheduleCursor, ServerStep
from fedsim.participation.buffered.recorded import RecordedSchedule


class UpcomingBuffers:
    """The buffers of a step and of the steps after it, as a sample of what the server receives around that time.

    A finite schedule continues from its start.
    """

    def __init__(self, schedule: ArrivalSchedule, count: int) -> None:
        self._schedule, self._count = schedule, count
        self._rewind()

    def _rewind(self) -> None:
        schedule = self._schedule
        finite = schedule.recorded if isinstance(schedule, RecordedSchedule) else None
        self._steps: Iterator[ServerStep] = schedule.steps() if finite is None else cycle(finite)
        self._window: deque[ServerStep] = deque(maxlen=self._count)
        self._taken = 0

    def sample(self, step: int) -> list[Cohort]:
        """Return `count` consecutive buffers from a step on, each as if it were the buffer of that step."""
        last = step + self._count - 1
        if self._taken > last:
            self._rewind()
        while self._taken < last:
            self._window.append(next(self._steps))
            self._taken += 1
        return [replace(upcoming.cohort, round=step) for upcoming in self._window]


@dataclass(frozen=True)
class ScheduleSummary:
    """The first steps of a schedule in numbers.

    Attributes
    ----------
    sizes : (steps,) the number of updates in each buffer.
    most_versions, most_jobs : the most model versions and jobs that a step needs, including those that arrive in it.
    time_s : the virtual time of the last step.
    """

    sizes: Ids
    most_versions: int
    most_jobs: int
    time_s: float


def summarize_arrivals(schedule: ArrivalSchedule, steps: int, max_staleness: int | None) -> ScheduleSummary:
    """Follow a schedule for `steps` steps, and return its summary."""
    cursor, sizes, versions, jobs = ScheduleCursor(schedule, max_staleness), [], 1, 0
    for number in range(1, steps + 1):
        versions = max(versions, len(cursor.versions) + 1)  # The current model is one more.
        sizes.append(len(cursor.move_to(number).arrived))
        jobs = max(jobs, len(cursor.in_flight) + sizes[-1])
    return ScheduleSummary(np.array(sizes, np.int64), versions, jobs, cursor.move_to(steps).time_s)
