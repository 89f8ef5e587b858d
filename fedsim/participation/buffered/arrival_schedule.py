"""The training jobs and server steps that make up the schedule of an asynchronous server."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Literal, NamedTuple, Protocol

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Cohort, Ids
from fedsim.participation.simulator import ScheduleHash

DropReason = Literal["", "crash", "message_loss", "deadline"]
DROP_REASONS: tuple[DropReason, ...] = ("", "crash", "message_loss", "deadline")


class TrainingJob(NamedTuple):
    """One client's local training in an asynchronous run, starting from one version of the global model.

    Attributes
    ----------
    number : identifies the job within its schedule.
    client : the client's id.
    version : the number of server steps that had been taken when the client received the model.
    repeat : the number of earlier jobs of this client from the same version. Each repeat gets its own random numbers.
    start_s, end_s : the simulated times at which the job starts, and at which it arrives or is abandoned.
    loss : the reason why the update never reaches the server, or "" if it arrives. This is not a training loss.
    steps : with partial work, the local steps for which the client has time.
    """

    number: int
    client: int
    version: int
    repeat: int
    start_s: float
    end_s: float
    loss: DropReason = ""
    steps: int | None = None


@dataclass(frozen=True)
class ServerStep:
    """One aggregation step of an asynchronous server, with the client training jobs since the previous step.

    Attributes
    ----------
    number : the number of the step; the first is 1. Step k turns version k - 1 of the global model into version k.
    time_s : the simulated time of the step, in seconds.
    dispatched : the jobs that start training from version k - 1 of the global model.
    arrived : the jobs whose updates this step aggregates, in the order of their arrival.
    dropped : the jobs that ended but are not aggregated, because their updates never arrived or were too stale.
    """

    number: int
    time_s: float
    dispatched: tuple[TrainingJob, ...]
    arrived: tuple[TrainingJob, ...]
    dropped: tuple[TrainingJob, ...] = ()

    @cached_property
    def buffer(self) -> tuple[TrainingJob, ...]:
        """The client training jobs whose updates the asynchronous server aggregates in this step.

        They are sorted by client and then by arrival time.
        """
        return tuple(sorted(self.arrived, key=lambda job: job.client))

    @cached_property
    def cohort(self) -> Cohort:
        """The clients whose updates this server step aggregates, with the staleness of each update."""
        versions = np.array([job.version for job in self.buffer], np.int64)
        return Cohort(
            self.number,
            list_client_ids_of_jobs(self.buffer),
            delays=self.number - 1 - versions,
            steps=list_steps_of_jobs(self.buffer),
        )

    def find_end_of_wait(self, previous_step_s: float) -> float | None:
        """Return when training for this step resumed after a wait for available clients, or None if none waited."""
        # Any other job takes the slot that another has just freed.
        freed_s = {previous_step_s, *(job.end_s for job in (*self.arrived, *self.dropped))}
        waited_s = [job.start_s for job in self.dispatched if job.start_s not in freed_s]
        if not waited_s or not self.arrived:
            return None
        return min(max(waited_s), max(job.start_s for job in self.arrived))


class UpdateArrivalSchedule(Protocol):
    """Which client updates arrive at an asynchronous server in each of its aggregation steps, and when.

    The schedule does not depend on the model's parameters or on the number of rounds.
    """

    @property
    def num_clients(self) -> int:
        """The total number of clients."""

    def steps(self) -> Iterator[ServerStep]:
        """Yield the aggregation steps of an asynchronous server in order.

        Raise ScenarioError if the schedule cannot provide a further step.
        """


def list_client_ids_of_jobs(jobs: tuple[TrainingJob, ...]) -> Ids:
    """Return an array with the client ID of each training job."""
    return np.array([job.client for job in jobs], np.int64)


def list_steps_of_jobs(jobs: tuple[TrainingJob, ...]) -> Ids | None:
    """Return the local steps of each job, or None without partial work."""
    return np.array([job.steps for job in jobs], np.int64) if jobs and jobs[0].steps is not None else None


def add_server_step_to_schedule_hash(running: ScheduleHash, step: ServerStep) -> None:
    """Add one step of an asynchronous server to a running hash that identifies the order of client arrivals."""
    # The hashed values are the number of client updates and each update's (client, model version), as int64.
    numbers = [len(step.arrived), *(number for job in step.arrived for number in (job.client, job.version))]
    running.add_encoded_round(np.array(numbers, "<i8").tobytes())


def hash_arrival_schedule(schedule: UpdateArrivalSchedule, rounds: int) -> ScheduleHash:
    """Return a running hash of the client arrivals in the first `rounds` steps of an asynchronous server."""
    running = ScheduleHash(schedule.num_clients)
    for step in islice(schedule.steps(), rounds):
        add_server_step_to_schedule_hash(running, step)
    return running


class AsyncServerStepCursor:
    """Iterates over the steps of an asynchronous server, and tracks the client training jobs that are still running.

    Returning to an earlier step is slow, because all steps are replayed from the first one.

    Attributes
    ----------
    in_flight : the running jobs whose updates can still be used after the current step, by job number.
    previous_step_time_s : the simulated time of the step before the current one.
    """

    def __init__(self, schedule: UpdateArrivalSchedule, max_staleness: int | None = None) -> None:
        self._schedule = schedule
        self._max_staleness = max_staleness
        self._restart_schedule()

    def _restart_schedule(self) -> None:
        self._steps = self._schedule.steps()
        self._step = ServerStep(0, 0.0, (), ())
        self._following: ServerStep | ScenarioError | None = None
        self.in_flight: dict[int, TrainingJob] = {}
        self.previous_step_time_s = 0.0

    def move_to_server_step(self, number: int) -> ServerStep:
        """Move forward or backward to a given step in an asynchronous server's schedule, and return that step."""
        if number < self._step.number:
            self._restart_schedule()
        while self._step.number < number:
            following = self._read_following()
            if isinstance(following, ScenarioError):
                raise following
            self._following = None
            self.previous_step_time_s = self._step.time_s
            self._step = following
            self.in_flight.update((job.number, job) for job in self._step.dispatched if not job.loss)
            for job in (*self._step.arrived, *self._step.dropped):
                self.in_flight.pop(job.number, None)
            if self._max_staleness is not None:
                oldest = self._step.number - self._max_staleness
                # Jobs are inserted in ascending order of versions, so those that are too old come first.
                while self.in_flight and (job := next(iter(self.in_flight.values()))).version < oldest:
                    del self.in_flight[job.number]
        return self._step

    def peek(self) -> ServerStep | None:
        """Return the next step without moving, or None if the schedule has none."""
        following = self._read_following()
        return None if isinstance(following, ScenarioError) else following

    def _read_following(self) -> ServerStep | ScenarioError:
        if self._following is None:
            try:
                self._following = next(self._steps)
            except ScenarioError as error:
                # The run may end before it needs this step.
                self._following = error
        return self._following

    @property
    def model_versions_in_training(self) -> set[int]:
        """The versions of the global model from which clients are still training in an asynchronous run."""
        return {job.version for job in self.in_flight.values()}
