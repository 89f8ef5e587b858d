"""Determine the participants of each round from availability and device speeds, and hash the resulting schedule.

The schedule hash is the SHA-256 of the cohorts of all rounds, with one bit per client and round.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, LocalTrainingConfig, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.group_lengths import count_planned_steps
from fedsim.core.rng import Mask
from fedsim.participation.clock import RoundArrivals, VirtualClock
from fedsim.participation.message_account import MessageAccount
from fedsim.participation.partial_work import PartialWork
from fedsim.participation.traces.nesting import PlacedTrace, find_dropouts, list_dropout_traces


@dataclass(frozen=True)
class Question:
    """Work that some clients do for a selector before it chooses: each downloads the model and takes some steps.

    If `trains` is set, the steps are the round's local training, which a selected client need not repeat.
    """

    clients: Ids
    steps: Ids
    bytes_down: Ids
    trains: bool


@dataclass(frozen=True)
class RoundAttendance:
    """The clients that were selected in a round and, if time is simulated, which of them replied in time.

    Attributes
    ----------
    available : the clients among which `participation.select` chose, or None without it.
    questions : what the selector asked the clients.
    steps : with partial work, the local steps for which each scheduled client has time.
    dropped_out : the scheduled clients that went offline too early to reply, or None if no trace has `dropouts`.
    """

    round: int
    scheduled: Ids
    arrivals: RoundArrivals | None
    available: Ids | None = field(default=None, kw_only=True)
    questions: tuple[Question, ...] = field(default=(), kw_only=True)
    steps: Ids | None = field(default=None, kw_only=True)
    dropped_out: Ids | None = field(default=None, kw_only=True)

    @property
    def participants(self) -> Ids:
        """The sorted IDs of the clients whose updates the server accepts. Late clients are not trained at all."""
        if self.arrivals is not None:
            return self.arrivals.accepted
        return _remove(self.scheduled, self.dropped_out)


def _remove(clients: Ids, removed: Ids | None) -> Ids:
    return clients if removed is None else np.setdiff1d(clients, removed, assume_unique=True)


@dataclass
class ParticipationSimulator:
    """Determines the participants of each round, from client availability, device speeds and the deadline.

    Parameters
    ----------
    process : decides which clients are selected in each round.
    clock : computes how long each client takes, or None if time is not simulated.
    local_steps : (N,) each client's number of local steps per round.
    account : gives the size of each client's messages.
    find_lost_replies : a function of (round, clients) that marks the clients whose reply is lost in a simulated
        failure.
    availability : the process before `participation.select`, or None without it.
    is_adaptive : whether `process` gives only the available clients, so that each round needs `set_cohort`.
    partial_work : what steps cost, if slow clients stop early.
    peer_message_bytes : in gossip, the message that a client must send and receive once before it may leave.
    """

    process: ParticipationProcess
    clock: VirtualClock | None
    local_steps: Ids
    account: MessageAccount
    find_lost_replies: Callable[[int, Ids], Mask] | None = None
    availability: ParticipationProcess | None = field(default=None, kw_only=True)
    is_adaptive: bool = field(default=False, kw_only=True)
    partial_work: PartialWork | None = field(default=None, kw_only=True)
    peer_message_bytes: int = field(default=0, kw_only=True)
    _last: RoundAttendance | None = field(default=None, init=False, repr=False)

    def compute_round_attendance(self, round: int) -> RoundAttendance:
        """Return the selected clients of a round and which of them replied in time. The last result is cached."""
        if self._last is None or self._last.round != round:
            available = None if self.availability is None else self.availability.cohort(round)
            return self.set_cohort(round, self.process.cohort(round), available)
        return self._last

    def set_cohort(
        self, round: int, scheduled: Ids, available: Ids | None, questions: tuple[Question, ...] = ()
    ) -> RoundAttendance:
        """Fix the selected clients of a round, and simulate their replies."""
        attendance = RoundAttendance(round, scheduled, None, available=available, questions=questions)
        if self.clock is not None:
            silent = None if self.find_lost_replies is None else self.find_lost_replies(round, scheduled)
            sizes = self.account.predict_bytes(round, scheduled)
            if self.partial_work is not None:
                steps = self.partial_work.fit_steps(self.clock, round, scheduled, *sizes)
                self._last = attendance = replace(attendance, steps=steps)
            work = self.count_gradients(round, scheduled)
            if self._dropout_traces:
                needed_s = self.clock.compute_completion_seconds(round, scheduled, work, *sizes)
                if questions:
                    needed_s = np.add(*self._time_questions(self.clock, round, scheduled, questions))
                if size := self.peer_message_bytes:
                    needed_s += self.clock.compute_completion_seconds(round, scheduled, 0, size, size)
                leaves = find_dropouts(self._dropout_traces, round, scheduled, needed_s)
                attendance = replace(attendance, dropped_out=scheduled[leaves])
                # The server waits for a client that has left as it does for a lost reply.
                silent = leaves if silent is None else silent | leaves
            arrivals = self.clock.simulate_client_reply_times(round, scheduled, work, *sizes, silent)
            if (gone := attendance.dropped_out) is not None:
                arrivals = replace(
                    arrivals, accepted=_remove(arrivals.accepted, gone), late=_remove(arrivals.late, gone)
                )
            if questions:
                arrivals = replace(arrivals, seconds=self._time_round(self.clock, round, arrivals, questions))
            attendance = replace(attendance, arrivals=arrivals)
        elif self._dropout_traces:
            leaves = find_dropouts(self._dropout_traces, round, scheduled, None)
            attendance = replace(attendance, dropped_out=scheduled[leaves])
        self._last = attendance
        return attendance

    @cached_property
    def _dropout_traces(self) -> list[PlacedTrace]:
        return list_dropout_traces(self.process)

    def limit_steps(self, round: int, clients: Ids) -> Ids | None:
        """Return the steps after which clients stop if they train in a round, or None without partial work."""
        if self.partial_work is None or self.clock is None:
            return None
        last = self._last
        if last and last.round == round and last.steps is not None and np.isin(clients, last.scheduled).all():
            steps = last.steps[last.scheduled.searchsorted(clients)]
        else:
            steps = self.partial_work.fit_steps(self.clock, round, clients, *self.account.predict_bytes(round, clients))
        # A selector may ask a client that would be late.
        return np.maximum(steps, 1)

    def limit_absent_steps(self, round: int, clients: Ids) -> Ids:
        """Return the steps, possibly 0, that fit in a round for clients that train without any transfer."""
        assert self.partial_work is not None
        assert self.clock is not None
        return self.partial_work.fit_steps(self.clock, round, clients, 0, 0)

    def compute_chances_in_time(self, round: int, clients: Ids) -> Vector:
        """Return the probability, over the jitter, that each client finishes all its steps before the deadline."""
        assert self.clock is not None
        sizes = self.account.predict_bytes(round, clients)
        return self.clock.compute_chances_in_time(clients, self.local_steps[clients], *sizes)

    def count_gradients(self, round: int, clients: Ids) -> Ids:
        """Return the work for which the clock charges these clients in a round."""
        steps = self.limit_steps(round, clients)
        if self.partial_work is None or steps is None:
            return self.local_steps[clients]
        return self.partial_work.count_gradients(clients, steps)

    def _time_round(
        self, clock: VirtualClock, round: int, arrivals: RoundArrivals, questions: tuple[Question, ...]
    ) -> float:
        """Return the wait for all answers to each question, and then for the rest of the selected clients' work."""
        senders = arrivals.accepted
        if self.find_lost_replies is not None:
            senders = senders[~self.find_lost_replies(round, senders)]
        seconds, rest_s = self._time_questions(clock, round, senders, questions)
        return float(seconds + (arrivals.seconds if arrivals.seconds == clock.deadline_s else rest_s.max(initial=0.0)))

    def _time_questions(
        self, clock: VirtualClock, round: int, senders: Ids, questions: tuple[Question, ...]
    ) -> tuple[float, Vector]:
        """Return the wait for the answers, and the seconds that each sender needs afterward."""
        downloaded, trained = np.zeros((2, len(self.local_steps)), np.int64)

        def do_work(clients: Ids, steps: Ids, bytes_down: Ids, bytes_up: Ids | int) -> Vector:
            missing = np.maximum(bytes_down - downloaded[clients], 0)
            downloaded[clients] += missing
            return clock.compute_completion_seconds(round, clients, steps, missing, bytes_up)

        seconds = 0.0
        for question in questions:
            seconds += do_work(question.clients, question.steps, question.bytes_down, 0).max(initial=0.0)
            trained[question.clients] += question.steps * question.trains
        steps = np.maximum(self.count_gradients(round, senders) - trained[senders], 0)
        return seconds, do_work(senders, steps, *self.account.predict_bytes(round, senders))

    def record_next_downloads(self, round: int) -> None:
        """Do nothing, because a synchronous round asks for its sizes when it begins."""

    def compute_running_hash(self, rounds: int) -> ScheduleHash:
        """Hash the IDs of the clients selected in the first `rounds` rounds. A resumed run can add later rounds."""
        return compute_running_hash(self.process, rounds)

    def add_round_to_schedule_hash(self, running: ScheduleHash, attendance: RoundAttendance) -> None:
        """Add a round's selected clients to the running hash of the schedule. Client failures do not change it."""
        # An adaptive selector's choices differ between strategies, so the hash covers what it chose from.
        available = attendance.available if self.is_adaptive else None
        running.update(attendance.scheduled if available is None else available)

    def get_participants(self, round: int) -> Ids:
        """Return the sorted IDs of the clients whose updates the server accepts in a round."""
        return self.compute_round_attendance(round).participants


def count_local_steps(work: LocalTrainingConfig, data: ClientData) -> Ids:
    """Return the number of local SGD steps that each client takes in a round."""
    return count_planned_steps(work, data.num_examples)


def pack_cohort_bits(cohort: Ids, num_clients: int) -> npt.NDArray[np.uint8]:
    """Encode a set of client IDs as a bit mask with one bit per client, in the bit order of `numpy.packbits`.

    >>> pack_cohort_bits(np.array([0, 2, 9]), 10).tolist()
    [160, 64]
    """
    present = np.zeros(num_clients, bool)
    present[cohort] = True
    return np.packbits(present)


class ScheduleHash:
    """A running SHA-256 hash of which clients take part in each round.

    Parameters
    ----------
    num_clients : the total number of clients.

    Examples
    --------
    >>> running = ScheduleHash(3)
    >>> running.update(np.array([0, 2]))
    >>> running.hexdigest() == sha256(bytes([0b10100000])).hexdigest()
    True
    """

    def __init__(self, num_clients: int) -> None:
        self.num_clients = num_clients
        self._digest = sha256()

    def update(self, cohort: Ids) -> None:
        """Add the IDs of the next round's participants to the running hash of the participation schedule."""
        self.add_encoded_round(pack_cohort_bits(cohort, self.num_clients).tobytes())

    def add_encoded_round(self, encoded: bytes) -> None:
        """Add one round's participants, already encoded as bytes, to the running hash of the participation schedule."""
        self._digest.update(encoded)

    def hexdigest(self) -> str:
        """Return the hexadecimal hash of the participants of all rounds so far. More rounds can be added afterward."""
        return self._digest.hexdigest()


def compute_running_hash(process: ParticipationProcess, rounds: int) -> ScheduleHash:
    """Hash the clients that a participation process selects in its first rounds, so that more rounds can be added.

    Parameters
    ----------
    process : the participation process.
    rounds : the number of rounds to hash.

    Returns
    -------
    A running hash. A resumed run adds its remaining rounds to it.

    Examples
    --------
    >>> from fedsim.participation.processes.full import FullParticipationProcess
    >>> running = compute_running_hash(FullParticipationProcess(3), 1)
    >>> running.update(np.arange(3))
    >>> running.hexdigest() == schedule_hash(FullParticipationProcess(3), 2)
    True
    """
    running = ScheduleHash(process.num_clients)
    for round in range(1, rounds + 1):
        running.update(process.cohort(round))
    return running


def schedule_hash(process: ParticipationProcess, rounds: int) -> str:
    """Return the SHA-256 of the cohorts that a participation process selects in rounds 1..`rounds`.

    A run reports this value as `schedule_hash`, and a schedule file stores it as `hash`. Two runs with the same value
    had the same clients scheduled in every round.

    Parameters
    ----------
    process : the participation process.
    rounds : the number of rounds to hash.

    Returns
    -------
    The hash as 64 hexadecimal digits.

    Examples
    --------
    >>> from fedsim.participation.processes.full import FullParticipationProcess
    >>> schedule_hash(FullParticipationProcess(8), 2) == sha256(bytes([255, 255])).hexdigest()
    True
    """
    return compute_running_hash(process, rounds).hexdigest()
