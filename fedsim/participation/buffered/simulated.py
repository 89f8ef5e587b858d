"""Simulate the schedule of a buffered server from the clients' speeds and availability.

1. Up to `concurrency` clients train at once. A free place goes to a client drawn uniformly among those that are idle
   and available. If there is none, the place waits for one.
2. An arrival first enters the buffer. The server then steps if the buffer is full, and then fills the free place from
   the newest version. Simultaneous arrivals are handled one after the other, in ascending order of clients.
3. Round r of the participation process covers the virtual times from (r - 1) `round_s` to r `round_s`. Availability
   matters only at dispatch: a client that becomes unavailable finishes its job.
4. A crash or a lost message frees the place when the update was due. A missed deadline frees it at the deadline.

The random numbers of a job (the choice of its client, its jitter and its fault) are keyed by the seed and its number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from math import floor, inf

import numpy as np

from fedsim.core import Process, ScenarioError, rng
from fedsim.core.contracts import Vector
from fedsim.participation.buffered.config import BufferedServer
from fedsim.participation.buffered.jobs import LOSSES, Job, Loss, ServerStep
from fedsim.participation.clock import VirtualClock
from fedsim.participation.faults import Faults
from fedsim.participation.processes.full import FullProcess

DRAWS_PER_BLOCK = 1024
"""The number of jobs whose random numbers are drawn together."""
MAX_FRUITLESS_EVENTS = 100_000
"""After this many idle rounds or lost jobs in a row, fedsim reports that the buffer can never fill."""


@dataclass(frozen=True, eq=False)
class SimulatedSchedule:
    """An endless schedule of a buffered server, simulated from the clients' speeds and availability.

    Attributes
    ----------
    server : the scenario's `server:` section.
    process : gives the available clients of each round of `server.round_s` seconds.
    clock : gives the seed, the jitter and the deadline.
    durations : (N,) each client's seconds from dispatch to arrival, without jitter.
    faults : the probabilities of injected faults, if any.
    """

    server: BufferedServer
    process: Process
    clock: VirtualClock
    durations: Vector
    faults: Faults | None = None

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return self.process.num_clients

    def steps(self) -> Iterator[ServerStep]:
        """Yield the steps from the first one. Raise ScenarioError if the buffer cannot fill."""
        return _Simulation(self).run()


class _IdleClients:
    """The clients that are idle and available. Within a round, taking or returning a client takes constant time."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.changes = not isinstance(process, FullProcess)
        self._busy: set[int] = set()
        self._load(1)

    def _load(self, round: int) -> None:
        self.round = round
        available = self._process.cohort(round)
        self._available = np.zeros(self._process.num_clients, bool)
        self._available[available] = True
        idle = self._available.copy()
        idle[np.fromiter(self._busy, np.int64, len(self._busy))] = False
        found = np.flatnonzero(idle)
        self._pool, self.size = np.empty(len(available), np.int64), len(found)
        self._pool[: self.size] = found

    def advance(self, round: int) -> None:
        """Move on to a round of the participation process, if it is a later one."""
        if self.changes and round > self.round:
            self._load(round)

    def take(self, uniform: float) -> int:
        """Return the client that a uniform number in [0, 1) selects, and mark it as busy."""
        place = int(uniform * self.size)
        client: int = self._pool.item(place)
        self.size -= 1
        self._pool[place] = self._pool[self.size]
        self._busy.add(client)
        return client

    def release(self, client: int) -> None:
        """Mark a client as idle."""
        self._busy.remove(client)
        if self._available[client]:
            self._pool[self.size] = client
            self.size += 1


class _Simulation:
    """One pass through a schedule, event by event."""

    def __init__(self, schedule: SimulatedSchedule) -> None:
        self._schedule, self._server = schedule, schedule.server
        self._idle = _IdleClients(schedule.process)
        self._draws = _draw_job_numbers(schedule.clock, schedule.faults)
        self._running: list[tuple[float, int, Job]] = []
        self._free = self._server.concurrency or schedule.num_clients
        self._now = 0.0
        self._version = 0
        self._dispatched: list[Job] = []
        self._repeats: Counter[int] = Counter()
        self._fruitless: Counter[str] = Counter()
        self._patience = MAX_FRUITLESS_EVENTS + self._free

    def run(self) -> Iterator[ServerStep]:
        """Yield the steps."""
        size, limit = self._server.buffer or 1, self._server.max_staleness
        while True:
            arrived: list[Job] = []
            dropped: list[Job] = []
            while len(arrived) < size:
                job = self._wait_for_job(len(arrived))
                if job.loss or (limit is not None and self._version - job.version > limit):
                    dropped.append(job)
                    self._release(job)
                    self._count_fruitless(job.loss or "stale", len(arrived))
                else:
                    arrived.append(job)
                    self._fruitless.clear()
                    if self._server.refill == "arrival":
                        self._release(job)
            for job in arrived if self._server.refill == "step" else ():
                self._release(job)
            self._version += 1
            yield ServerStep(self._version, self._now, tuple(self._dispatched), tuple(arrived), tuple(dropped))
            self._dispatched, self._repeats = [], Counter()

    def _wait_for_job(self, buffered: int) -> Job:
        """Fill the free places, then advance the clock until a job ends, and return that job."""
        idle, round_s = self._idle, self._server.round_s
        if self._free:
            idle.advance(floor(self._now / round_s) + 1)
        while True:
            while self._free and idle.size:
                self._dispatch()
            next_round_s = idle.round * round_s if self._free and idle.changes else inf
            if self._running and self._running[0][0] <= next_round_s:
                self._now, _, job = heappop(self._running)
                return job
            if not self._running:
                self._count_fruitless("unavailable", buffered)
            self._now = max(self._now, next_round_s)
            idle.advance(idle.round + 1)

    def _dispatch(self) -> None:
        number, uniform, factor, loss = next(self._draws)
        client = self._idle.take(uniform)
        seconds, deadline_s = self._schedule.durations.item(client) * factor, self._schedule.clock.deadline_s
        if deadline_s is not None and seconds > deadline_s:
            seconds, loss = deadline_s, "deadline"
        job = Job(number, client, self._version, self._repeats[client], self._now, self._now + seconds, loss)
        self._repeats[client] += 1
        self._free -= 1
        self._dispatched.append(job)
        heappush(self._running, (job.end_s, client, job))

    def _release(self, job: Job) -> None:
        self._idle.release(job.client)
        self._free += 1

    def _count_fruitless(self, cause: str, buffered: int) -> None:
        """Count an event that brought no update. Raise ScenarioError after too many in a row."""
        self._fruitless[cause] += 1
        if self._fruitless.total() <= self._patience:
            return
        cause, events = self._fruitless.most_common(1)[0]
        reasons = {
            "unavailable": f"no idle client was available in {events:,} rounds of `participation`",
            "deadline": f"{events:,} jobs missed `devices.deadline_s`",
            "stale": f"{events:,} updates exceeded `server.max_staleness`",
        }
        reason = reasons.get(cause, f"{events:,} jobs were lost to `faults.{cause}`")
        state = f"step {self._version + 1} has {buffered} of {self._server.buffer or 1} updates"
        raise ScenarioError(f"server.buffer: the buffer can never fill: {state}, and then {reason}")


def _draw_job_numbers(clock: VirtualClock, faults: Faults | None) -> Iterator[tuple[int, float, float, Loss]]:
    """Yield for each job: its number, the uniform number that selects its client, its jitter factor and its fault."""
    for block in count():
        numbers = np.arange(block * DRAWS_PER_BLOCK, (block + 1) * DRAWS_PER_BLOCK)
        uniforms = rng.uniforms(rng.digest(clock.seed, "server.dispatch"), numbers)
        losses = np.zeros(len(numbers), np.int64)
        if faults is not None:
            struck = faults.events(clock.seed, 0, numbers)  # Round 0 is not used by a synchronous run.
            losses[struck["crash"]] = LOSSES.index("crash")
            losses[struck["message_loss"]] = LOSSES.index("message_loss")
        factors = clock.draw_jitter(0, numbers)
        yield from zip(numbers.tolist(), uniforms.tolist(), factors.tolist(), (LOSSES[k] for k in losses), strict=True)
