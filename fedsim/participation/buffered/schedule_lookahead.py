"""Inspect future steps of an asynchronous server's schedule without training any client."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import cycle

import numpy as np

from fedsim.core.contracts import Cohort, Ids
from fedsim.participation.buffered.arrival_schedule import AsyncServerStepCursor, ServerStep, UpdateArrivalSchedule
from fedsim.participation.buffered.recorded_schedule import RecordedAsyncSchedule


class AsyncCohortLookahead:
    """Looks ahead at which clients' updates an asynchronous server will aggregate in its next `count` steps.

    The clients of each future step serve as one random sample of the current step's cohort. If the server replays a
    finite list of steps, the look-ahead continues from the first step after the last one.
    """

    def __init__(self, schedule: UpdateArrivalSchedule, count: int) -> None:
        self._schedule = schedule
        self._count = count
        self._restart_schedule()

    def _restart_schedule(self) -> None:
        schedule = self._schedule
        finite = schedule.recorded_steps if isinstance(schedule, RecordedAsyncSchedule) else None
        self._steps: Iterator[ServerStep] = schedule.steps() if finite is None else cycle(finite)
        self._window: deque[ServerStep] = deque(maxlen=self._count)
        self._num_steps_read = 0

    def sample(self, step: int) -> list[Cohort]:
        """Return the cohorts that an asynchronous server aggregates in server step `step` and the steps right after it.

        The caller treats these cohorts as random samples of the cohort of `step`. Each one is therefore labeled with
        the round number `step`.
        """
        last = step + self._count - 1
        if self._num_steps_read > last:
            self._restart_schedule()
        while self._num_steps_read < last:
            self._window.append(next(self._steps))
            self._num_steps_read += 1
        return [replace(upcoming.cohort, round=step) for upcoming in self._window]


@dataclass(frozen=True)
class AsyncScheduleSummary:
    """Buffer sizes, peak resource needs and duration of an asynchronous server's schedule.

    Attributes
    ----------
    buffer_sizes : (steps,) the number of updates in each buffer.
    max_model_versions : the largest number of model versions that are in use during one step.
    max_jobs : the largest number of training jobs that are running or arriving during one step.
    time_s : the simulated time of the last step.
    """

    buffer_sizes: Ids
    max_model_versions: int
    max_jobs: int
    time_s: float


def summarize_async_schedule(
    schedule: UpdateArrivalSchedule, steps: int, max_staleness: int | None
) -> AsyncScheduleSummary:
    """Summarize the first `steps` aggregation steps of an asynchronous server.

    The summary holds the number of updates per step, the peak numbers of model versions and training jobs in use, and
    the simulated duration.
    """
    cursor = AsyncServerStepCursor(schedule, max_staleness)
    sizes = []
    versions = 1
    jobs = 0
    for number in range(1, steps + 1):
        versions = max(versions, len(cursor.model_versions_in_training) + 1)  # Add one for the current model.
        sizes.append(len(cursor.move_to_server_step(number).arrived))
        jobs = max(jobs, len(cursor.in_flight) + sizes[-1])
    return AsyncScheduleSummary(np.array(sizes, np.int64), versions, jobs, cursor.move_to_server_step(steps).time_s)
