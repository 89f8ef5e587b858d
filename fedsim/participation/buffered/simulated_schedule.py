"""Simulate the schedule of an asynchronous server from the clients' speeds and availability.

1. Up to `concurrency` clients train at once, each in one slot. A free slot goes to a client drawn uniformly from those
   that are idle and available. If there is no such client, the slot stays free until there is one.
2. An arriving update first enters the buffer. The server then steps if the buffer is full. Finally, it fills the free
   slot with a client that gets the newest model. Simultaneous arrivals are handled in ascending order of client ID.
3. Round r of the participation process covers the simulated times from (r - 1) `round_s` to r `round_s`. Availability
   matters only at the start of a job: a client that becomes unavailable still finishes its job.
4. A crash or a lost message frees the slot when the update was due. A missed deadline frees it at the deadline.

The random numbers of a job (its client, its jitter and its fault) depend only on the seed and the job's number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from math import floor, inf

import numpy as np

from fedsim.core import ParticipationProcess, ScenarioError, rng
from fedsim.core.contracts import Ids
from fedsim.participation.buffered.arrival_schedule import DROP_REASONS, DropReason, ServerStep, TrainingJob
from fedsim.participation.buffered.config import BufferedServer
from fedsim.participation.buffered.job_durations import JobSeconds
from fedsim.participation.clock import VirtualClock
from fedsim.participation.faults import Faults
from fedsim.participation.processes.full import FullParticipationProcess

DRAWS_PER_BLOCK = 1024
"""The number of training jobs whose random numbers are generated in one vectorized call."""
MAX_EVENTS_WITHOUT_UPDATE = 100_000
"""After this many idle rounds or lost updates in a row, fedsim reports that the server's buffer can never fill."""


@dataclass(frozen=True, eq=False)
class SimulatedAsyncSchedule:
    """Simulates when client updates arrive at an asynchronous server, from the clients' speeds and availability.

    The simulation can produce any number of server steps.

    Attributes
    ----------
    server : the scenario's `server:` section.
    process : decides which clients are available. Availability changes every `server.round_s` simulated seconds.
    clock : the virtual clock, which holds the seed, the deadline and the random variation of training times.
    durations : the seconds of a job, without random variation.
    faults : the probabilities of injected faults, if any.
    limits : the most jobs that each client may start, or None for any number.
    """

    server: BufferedServer
    process: ParticipationProcess
    clock: VirtualClock
    durations: JobSeconds
    faults: Faults | None = None
    limits: Ids | None = None
    shorten: Callable[[int, int, bool, float], tuple[int, float]] | None = None
    """With partial work, `JobDurations.shorten`."""

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.process.num_clients

    def steps(self) -> Iterator[ServerStep]:
        """Simulate an asynchronous server and yield its aggregation steps in order.

        Raise ScenarioError if the server's buffer of client updates can never fill.
        """
        return _AsyncServerSimulation(self).run()


class _IdleClientPool:
    """The pool of clients that are available and not training. Removing or adding a client takes constant time."""

    def __init__(self, process: ParticipationProcess) -> None:
        self._process = process
        self.varies_by_round = not isinstance(process, FullParticipationProcess)
        self._busy: set[int] = set()
        self._load_available_clients(1)

    def _load_available_clients(self, round: int) -> None:
        self.round = round
        available = self._process.cohort(round)
        self._available = np.zeros(self._process.num_clients, bool)
        self._available[available] = True
        idle = self._available.copy()
        idle[np.fromiter(self._busy, np.int64, len(self._busy))] = False
        idle_ids = np.flatnonzero(idle)
        self._pool = np.empty(len(available), np.int64)
        self.size = len(idle_ids)
        self._pool[: self.size] = idle_ids

    def advance_to_round(self, round: int) -> None:
        """Update the pool of idle clients to match client availability in a round, unless that round has passed."""
        if self.varies_by_round and round > self.round:
            self._load_available_clients(round)

    def take_random_client(self, uniform: float) -> int:
        """Pick an idle client with a uniform random number in [0, 1), mark the client as busy, and return its ID."""
        index = int(uniform * self.size)
        client: int = self._pool.item(index)
        self.size -= 1
        self._pool[index] = self._pool[self.size]
        self._busy.add(client)
        return client

    def release(self, client: int) -> None:
        """Mark a client as idle after its training job has ended."""
        self._busy.remove(client)
        if self._available[client]:
            self._pool[self.size] = client
            self.size += 1


class _AsyncServerSimulation:
    """A discrete-event simulation of clients that train concurrently and send updates to an asynchronous server."""

    def __init__(self, schedule: SimulatedAsyncSchedule) -> None:
        self._schedule = schedule
        self._server = schedule.server
        self._idle = _IdleClientPool(schedule.process)
        self._draws = _draw_training_job_random_values(schedule.clock, schedule.faults)
        self._running: list[tuple[float, int, TrainingJob]] = []
        self._free_slots = self._server.concurrency or schedule.num_clients
        self._now = 0.0
        self._version = 0
        self._dispatched: list[TrainingJob] = []
        self._repeats: Counter[int] = Counter()
        self._num_jobs: Counter[int] = Counter()
        self._has_uploaded: set[int] = set()
        self._failures: Counter[str] = Counter()
        self._max_failures = MAX_EVENTS_WITHOUT_UPDATE + self._free_slots

    def run(self) -> Iterator[ServerStep]:
        """Simulate client updates arriving at an asynchronous server, and yield a step when its buffer fills."""
        size = self._server.buffer or 1
        limit = self._server.max_staleness
        while True:
            arrived: list[TrainingJob] = []
            dropped: list[TrainingJob] = []
            while len(arrived) < size:
                job = self._advance_to_next_job_end(len(arrived))
                if job.loss or (limit is not None and self._version - job.version > limit):
                    dropped.append(job)
                    self._mark_client_idle_after_job(job)
                    self._count_failed_attempt_to_fill_buffer(job.loss or "stale", len(arrived))
                else:
                    arrived.append(job)
                    self._record_upload(job.client)
                    self._failures.clear()
                    if self._server.refill == "arrival":
                        self._mark_client_idle_after_job(job)
            if self._server.refill == "step":
                for job in arrived:
                    self._mark_client_idle_after_job(job)
            self._version += 1
            yield ServerStep(self._version, self._now, tuple(self._dispatched), tuple(arrived), tuple(dropped))
            self._dispatched = []
            self._repeats = Counter()

    def _advance_to_next_job_end(self, buffered: int) -> TrainingJob:
        """Advance the simulated time until a client's training job ends, and return that job.

        Idle clients are started first, up to the asynchronous server's `concurrency` limit.
        """
        idle = self._idle
        round_s = self._server.round_s
        if self._free_slots:
            idle.advance_to_round(floor(self._now / round_s) + 1)
        while True:
            while self._free_slots and idle.size:
                self._start_training_job()
            next_round_s = idle.round * round_s if self._free_slots and idle.varies_by_round else inf
            if self._running and self._running[0][0] <= next_round_s:
                self._now, _, job = heappop(self._running)
                return job
            if not self._running:
                self._count_failed_attempt_to_fill_buffer("unavailable", buffered)
            self._now = max(self._now, next_round_s)
            idle.advance_to_round(idle.round + 1)

    def _start_training_job(self) -> None:
        number, uniform, factor, loss = next(self._draws)
        client = self._idle.take_random_client(uniform)
        if self._schedule.limits is not None and self._num_jobs[client] >= self._schedule.limits[client]:
            return  # It is never released, so it stays absent.
        self._num_jobs[client] += 1
        is_first = client not in self._has_uploaded
        steps = None
        if self._schedule.shorten is None:
            seconds = self._schedule.durations(client, self._version, is_first) * factor
        else:
            steps, seconds = self._schedule.shorten(client, self._version, is_first, factor)
        deadline_s = self._schedule.clock.deadline_s
        if deadline_s is not None and seconds > deadline_s:
            seconds = deadline_s
            loss = "deadline"
        job = TrainingJob(
            number, client, self._version, self._repeats[client], self._now, self._now + seconds, loss, steps
        )
        self._repeats[client] += 1
        self._free_slots -= 1
        self._dispatched.append(job)
        heappush(self._running, (job.end_s, client, job))

    def _record_upload(self, client: int) -> None:
        """Record that the server holds an update of this client, unless an injected NaN makes it reject this one."""
        if client in self._has_uploaded:
            return
        faults = self._schedule.faults
        seed = self._schedule.clock.seed
        # The nodes inject only the NaNs, so the other faults must not take precedence here.
        nan = 0.0 if faults is None else faults.nan
        if not nan or not Faults(nan=nan).draw_faults(seed, self._version + 1, np.array([client]))["nan"].item():
            self._has_uploaded.add(client)

    def _mark_client_idle_after_job(self, job: TrainingJob) -> None:
        self._idle.release(job.client)
        self._free_slots += 1

    def _count_failed_attempt_to_fill_buffer(self, cause: str, buffered: int) -> None:
        """Count one failure to fill the asynchronous server's buffer: a dropped update, or no available client.

        Raise ScenarioError after too many failures in a row, so that the simulation cannot loop forever.
        """
        self._failures[cause] += 1
        if self._failures.total() <= self._max_failures:
            return
        cause, events = self._failures.most_common(1)[0]
        reasons = {
            "unavailable": f"no idle client was available in {events:,} rounds of `participation`",
            "deadline": f"{events:,} jobs missed `devices.deadline_s`",
            "stale": f"{events:,} updates exceeded `server.max_staleness`",
        }
        reason = reasons.get(cause, f"{events:,} jobs were lost to `faults.{cause}`")
        state = f"step {self._version + 1} has {buffered} of {self._server.buffer or 1} updates"
        raise ScenarioError(f"server.buffer: the buffer can never fill: {state}, and then {reason}")


def _draw_training_job_random_values(
    clock: VirtualClock, faults: Faults | None
) -> Iterator[tuple[int, float, float, DropReason]]:
    """Yield the random draws for each client training job of an asynchronous server.

    Each item holds the job's number, a uniform random number that picks the client, a random factor that multiplies the
    job's duration, and the injected fault.
    """
    for block in count():
        numbers = np.arange(block * DRAWS_PER_BLOCK, (block + 1) * DRAWS_PER_BLOCK)
        uniforms = rng.draw_uniforms(rng.derive_rng_key(clock.seed, "server.dispatch"), numbers)
        losses = np.zeros(len(numbers), np.int64)
        if faults is not None:
            masks = faults.draw_faults(clock.seed, 0, numbers)  # Round 0 is not used by a synchronous run.
            losses[masks["crash"]] = DROP_REASONS.index("crash")
            losses[masks["message_loss"]] = DROP_REASONS.index("message_loss")
        factors = clock.draw_jitter(0, numbers)
        yield from zip(
            numbers.tolist(), uniforms.tolist(), factors.tolist(), (DROP_REASONS[k] for k in losses), strict=True
        )
