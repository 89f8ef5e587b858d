"""Present each step of an asynchronous server to the training loop as if it were a round."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedsim.participation.buffered.arrival_schedule import (
    AsyncServerStepCursor,
    UpdateArrivalSchedule,
    add_server_step_to_schedule_hash,
    hash_arrival_schedule,
    list_client_ids_of_jobs,
    list_steps_of_jobs,
)
from fedsim.participation.buffered.job_durations import predict_job_messages
from fedsim.participation.clock import RoundArrivals
from fedsim.participation.simulator import ParticipationSimulator, RoundAttendance, ScheduleHash


@dataclass(kw_only=True)
class AsyncParticipationSimulator(ParticipationSimulator):
    """Provides the participants of each step of an asynchronous server. A client can appear twice in one step."""

    schedule: UpdateArrivalSchedule
    max_staleness: int | None = None

    @cached_property
    def cursor(self) -> AsyncServerStepCursor:
        """The current position in an asynchronous server's schedule, including the clients that are still training."""
        return AsyncServerStepCursor(self.schedule, self.max_staleness)

    def compute_round_attendance(self, round: int) -> RoundAttendance:
        """Return the clients that started training since the previous server step, and those that finished."""
        step = self.cursor.move_to_server_step(round)
        late = list_client_ids_of_jobs(tuple(job for job in step.dropped if job.loss in ("", "deadline")))
        arrivals = RoundArrivals(
            step.cohort.clients, np.sort(late), late[:0], step.time_s - self.cursor.previous_step_time_s
        )
        jobs = tuple(sorted(step.dispatched, key=lambda job: job.client))
        return RoundAttendance(round, list_client_ids_of_jobs(jobs), arrivals, steps=list_steps_of_jobs(jobs))

    def record_next_downloads(self, round: int) -> None:
        """Tell the schedule how much the jobs that start from the newest model download."""
        self.account.record_downloads(round, predict_job_messages(self.account, round))

    def compute_running_hash(self, rounds: int) -> ScheduleHash:
        """Hash which client updates arrive in the first `rounds` steps of an asynchronous server.

        More steps can be added to the returned hash, for example when a run resumes.
        """
        return hash_arrival_schedule(self.schedule, rounds)

    def add_round_to_schedule_hash(self, running: ScheduleHash, attendance: RoundAttendance) -> None:
        """Add the client arrivals of one asynchronous server step to the hash of the participation schedule."""
        add_server_step_to_schedule_hash(running, self.cursor.move_to_server_step(attendance.round))
