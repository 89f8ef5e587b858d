"""The time on a log under synchronous rounds.

*Slot* k begins k * `round_s` seconds after the trace's offset. Under `pace: fixed`, round r starts in slot r - 1. Under
`pace: ready`, it starts in the first later slot at which the round before has ended and some client is online.
"""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from math import ceil, inf, lcm
from pathlib import Path

import numpy as np

from fedsim.core.contracts import Ids, ParticipationProcess
from fedsim.participation.traces.nesting import find_next_slots, find_traces, list_joining_rounds

_ROUNDING = 1e-9
_MAX_FURTHER_SESSIONS = 10_000
"""If no slot meets a session in one pass through the log, the search ends after about this many more."""


@dataclass(frozen=True)
class LogTime:
    """The time after a round, which checkpoints save.

    Attributes
    ----------
    overrun_s : under `pace: fixed`, the seconds by which the rounds exceeded `round_s`.
    slots, free_slot : under `pace: ready`, each round's slot, and the first in which the next round may start.
    is_mixed : whether a branch has added or removed the trace, or has jumped to another time on it.
    """

    elapsed_s: float = 0.0
    overrun_s: float = 0.0
    slots: Ids | None = None
    free_slot: int = 0
    is_mixed: bool = False


def find_round_length(process: ParticipationProcess) -> float | None:
    """Return the `round_s` of a process's traces, or None if it has none or they disagree."""
    lengths = {one.trace.round_s for one in find_traces(process)}
    return lengths.pop() if len(lengths) == 1 else None


def jumps_in_log(before: ParticipationProcess, after: ParticipationProcess) -> bool:
    """Return whether the rounds of two processes have other lengths, or start at other times of one log."""
    if find_round_length(before) != find_round_length(after):
        return True
    earlier = _collect_starts(before)
    return any(earlier.get(path, starts) != starts for path, starts in _collect_starts(after).items())


def _collect_starts(process: ParticipationProcess) -> dict[Path, set[float]]:
    starts: dict[Path, set[float]] = {}
    for one in find_traces(process):
        starts.setdefault(one.trace.log.path, set()).add(one.trace.offset_s)
    return starts


class Pace:
    """Moves the traces of a process from round to round. `availability` is a second copy, before any selection."""

    def __init__(self, process: ParticipationProcess, availability: ParticipationProcess | None = None) -> None:
        self._process = process
        self._traces = [one.trace for part in (process, availability) if part is not None for one in find_traces(part)]
        self._timetables = [trace.timetable for trace in self._traces if trace.timetable is not None]
        self._slots = np.zeros(0, np.int64)
        self.round_s = find_round_length(process)
        self.is_ready = bool(self._timetables)

    def restore(self, time: LogTime) -> None:
        """Give the traces the slots of the rounds so far."""
        self._slots = np.zeros(0, np.int64) if time.slots is None else time.slots.copy()
        self._publish(len(self._slots))

    def schedule_round(self, round: int, time: LogTime) -> bool:
        """Fix the start of the round that follows `time`. Return False if no client is ever online again."""
        if not self.is_ready:
            return True
        slot = self._find_slot(round, time.free_slot)
        if slot is None:
            # Groups join by round, so empty rounds must pass until then.
            later = (joins_at for joins_at in list_joining_rounds(self._process) if joins_at > round)
            if all(self._find_slot(joins_at, time.free_slot + joins_at - round) is None for joins_at in later):
                return False
            slot = time.free_slot
        # The states are views of one growing array, so that a round does not copy all earlier ones.
        if round > len(self._slots):
            self._slots = np.resize(self._slots, 2 * round)
        self._slots[round - 1] = slot
        self._publish(round)
        return True

    def get_start_s(self, round: int) -> float:
        """Return when a scheduled round starts under `pace: ready`."""
        assert self.round_s is not None
        return int(self._slots[round - 1]) * self.round_s

    def add_round(self, round: int, time: LogTime, duration_s: float | None) -> LogTime:
        """Return the time after a round. Its duration is None without `devices`."""
        round_s = self.round_s
        if round_s is None:
            return LogTime(time.elapsed_s + (duration_s or 0.0), is_mixed=True)
        if duration_s is None:
            duration_s = round_s
        if not self.is_ready:
            seconds = max(round_s, duration_s)
            return LogTime(time.elapsed_s + seconds, time.overrun_s + (seconds - round_s), is_mixed=time.is_mixed)
        slot = int(self._slots[round - 1])
        free_slot = slot + max(1, ceil(duration_s / round_s - _ROUNDING))
        return LogTime(slot * round_s + duration_s, slots=self._slots[:round], free_slot=free_slot)

    def _publish(self, rounds: int) -> None:
        for timetable in self._timetables:
            timetable.slots = self._slots[:rounds]

    def _find_slot(self, round: int, first: int) -> int | None:
        """Jump from session to session, so that a long wait costs no more than a short one."""
        slot = first
        further = 0
        while (bound := find_next_slots(self._process, round, slot).min()) > slot:
            if bound == inf:
                return None
            slot = int(bound)
            if slot > first + self._slots_per_pass:
                further += 1
                if further > _MAX_FURTHER_SESSIONS or slot > first + self._slots_per_pass + self._period:
                    return None
        return slot

    @cached_property
    def _slots_per_pass(self) -> int:
        return max(
            ceil(max(float(trace.lengths_s.max()), trace.until_s - trace.begin_s) / trace.round_s)
            for trace in self._traces
        )

    @cached_property
    def _period(self) -> int:
        """The number of slots after which all traces repeat exactly."""
        lengths = {(length, trace.round_s) for trace in self._traces for length in trace.lengths_s.tolist()}
        return lcm(*((Fraction(str(length)) / Fraction(str(round_s))).numerator for length, round_s in lengths))


def assume_short_rounds(process: ParticipationProcess, rounds: int) -> None:
    """Prepare a preview of `pace: ready`, in which every round ends within `round_s`."""
    pace = Pace(process)
    if not pace.is_ready:
        return
    time = LogTime(slots=np.zeros(0, np.int64))
    for round in range(1, rounds + 1):
        if not pace.schedule_round(round, time):
            break
        time = pace.add_round(round, time, None)
    assert time.slots is not None
    empty = time.free_slot + np.arange(rounds - len(time.slots))
    pace.restore(LogTime(slots=np.append(time.slots, empty)))
