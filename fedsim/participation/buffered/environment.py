"""The environment of a run with a buffered server: the schedule, presented step by step to the training loop."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedsim.participation.buffered.jobs import (
    ArrivalSchedule,
    ScheduleCursor,
    add_to_hash,
    hash_arrivals,
    list_clients,
)
from fedsim.participation.clock import RoundArrivals
from fedsim.participation.environment import Attendance, Environment, ScheduleHash


@dataclass(kw_only=True)
class BufferedEnvironment(Environment):
    """An environment whose rounds are the steps of a buffered server. A client may occur several times in a step."""

    schedule: ArrivalSchedule
    max_staleness: int | None = None

    @cached_property
    def cursor(self) -> ScheduleCursor:
        """The position in the schedule."""
        return ScheduleCursor(self.schedule, self.max_staleness)

    def compute_attendance(self, round: int) -> Attendance:
        """Return the clients that were dispatched since the previous step, and those that arrived or were late."""
        step = self.cursor.move_to(round)
        late = list_clients(tuple(job for job in step.dropped if job.loss in ("", "deadline")))
        arrivals = RoundArrivals(step.cohort.clients, np.sort(late), late[:0], step.time_s - self.cursor.previous_s)
        return Attendance(round, np.sort(list_clients(step.dispatched)), arrivals, self.model_bytes)

    def hash_so_far(self, rounds: int) -> ScheduleHash:
        """Return the schedule's hash after some steps."""
        return hash_arrivals(self.schedule, rounds)

    def add_to_hash(self, running: ScheduleHash, attendance: Attendance) -> None:
        """Add a step's arrivals to the schedule's hash."""
        add_to_hash(running, self.cursor.move_to(attendance.round))
