"""The participants of each round, from the participation process and the device speeds, and the schedule's hash.

The hash is the sha256 of the bit-packed cohorts of rounds 1, 2, ..., R.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, LocalWork, Process
from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask
from fedsim.participation.clock import RoundArrivals, VirtualClock


@dataclass(frozen=True)
class Attendance:
    """The clients scheduled in a round and, if time is simulated, which of them replied in time.

    `model_bytes` is the size of the model in each direction.
    """

    round: int
    scheduled: Ids
    arrivals: RoundArrivals | None
    model_bytes: int

    @property
    def present(self) -> Ids:
        """The clients whose replies count, ascending. The training of late clients is not simulated."""
        return self.scheduled if self.arrivals is None else self.arrivals.kept


@dataclass
class Environment:
    """Availability and timing as the server sees them. Results depend only on the round.

    Parameters
    ----------
    process : decides which clients are scheduled.
    clock : gives each client's duration; None if time is not simulated.
    steps : (N,) each client's local steps per round.
    model_bytes : the size of the model in each direction.
    up_bytes : the size of a compressed update. An uncompressed first message is counted at this size too.
    silent : (round, clients) -> mask of the clients whose reply never arrives, if faults are injected.
    beside : round -> extra bytes (down, up) besides model and update, or None if nothing is sent. Compression shrinks
        the extra upload by the same ratio.
    """

    process: Process
    clock: VirtualClock | None
    steps: Ids
    model_bytes: int
    up_bytes: int | None = None
    silent: Callable[[int, Ids], Mask] | None = None
    beside: Callable[[int], tuple[int, int] | None] = lambda round: (0, 0)
    _last: Attendance | None = field(default=None, init=False, repr=False)

    def compute_attendance(self, round: int) -> Attendance:
        """Return the attendance of a round. The last result is cached, because each round is requested repeatedly."""
        if self._last is None or self._last.round != round:
            scheduled, arrivals = self.process.cohort(round), None
            if self.clock is not None:
                silent = None if self.silent is None else self.silent(round, scheduled)
                sent = self.count_message_bytes(round)
                arrivals = self.clock.simulate_arrivals(round, scheduled, self.steps[scheduled], *sent, silent)
            self._last = Attendance(round, scheduled, arrivals, self.model_bytes)
        return self._last

    def count_message_bytes(self, round: int) -> tuple[float, float]:
        """Return the bytes that one client receives and sends in a round."""
        size, more = self.model_bytes, self.beside(round)
        up = size if self.up_bytes is None else self.up_bytes
        return (0, 0.0) if more is None else (size + more[0], up * (1 + more[1] / max(1, size)))

    def hash_so_far(self, rounds: int) -> ScheduleHash:
        """Return the schedule's hash after some rounds, from which a resumed run continues."""
        return hash_so_far(self.process, rounds)

    def add_to_hash(self, running: ScheduleHash, attendance: Attendance) -> None:
        """Add a round to the schedule's hash. It covers the invited clients, so client failures do not change it."""
        running.update(attendance.scheduled)

    def get_participants(self, round: int) -> Ids:
        """Return the clients whose replies count in a round, ascending."""
        return self.compute_attendance(round).present


def local_steps(work: LocalWork, data: ClientData) -> Ids:
    """Return how many SGD steps each client takes in a round (N,)."""
    return work.steps(data.num_examples)


def pack_cohort_bits(cohort: Ids, num_clients: int) -> npt.NDArray[np.uint8]:
    """Return a cohort as ceil(N/8) bytes: the bit of client 8j + b is bit 7 - b of byte j (numpy.packbits).

    >>> pack_cohort_bits(np.array([0, 2, 9]), 10).tolist()
    [160, 64]
    """
    present = np.zeros(num_clients, bool)
    present[cohort] = True
    return np.packbits(present)


class ScheduleHash:
    """The hash of a schedule, updated one round at a time.

    >>> process_hash = ScheduleHash(3)
    >>> process_hash.update(np.array([0, 2]))
    >>> process_hash.hexdigest() == sha256(bytes([0b10100000])).hexdigest()
    True
    """

    def __init__(self, num_clients: int) -> None:
        self.num_clients = num_clients
        self._digest = sha256()

    def update(self, cohort: Ids) -> None:
        """Add the next round's cohort."""
        self.add_bytes(pack_cohort_bits(cohort, self.num_clients).tobytes())

    def add_bytes(self, encoded: bytes) -> None:
        """Add the next round in its encoded form."""
        self._digest.update(encoded)

    def hexdigest(self) -> str:
        """Return the hash of the rounds so far; more may follow."""
        return self._digest.hexdigest()


def hash_so_far(process: Process, rounds: int) -> ScheduleHash:
    """Return the hash object after rounds 1..`rounds`, from which a resumed run continues."""
    found = ScheduleHash(process.num_clients)
    for round in range(1, rounds + 1):
        found.update(process.cohort(round))
    return found


def schedule_hash(process: Process, rounds: int) -> str:
    """Return the SHA-256 of the cohorts that a participation process selects in rounds 1..`rounds`.

    A run reports this value as `schedule_hash`, and a schedule file stores it as `hash`. Two runs with the same value
    had the same clients scheduled in every round.
    """
    return hash_so_far(process, rounds).hexdigest()
