"""The participation process that replays a log."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.participation.traces.options import DAY_S
from fedsim.participation.traces.sessions import Sessions

if TYPE_CHECKING:
    from fedsim.participation.traces.log import DeviceLog

_BLOCK_CELLS = 1 << 14
_ALL = slice(None)


@dataclass(eq=False)
class Timetable:
    """The slots in which the rounds so far start under `pace: ready`; see `fedsim.participation.traces.pace`."""

    slots: Ids = field(default_factory=lambda: np.zeros(0, np.int64))

    def look_up(self, rounds: int | Ids) -> Ids:
        """Return the slots of some rounds. Raise ScenarioError if one is not known yet."""
        if np.max(rounds) > len(self.slots):
            raise ScenarioError(
                f"participation.pace: the clients of round {np.max(rounds)} are needed in advance, but under `ready` "
                "they follow from the training; use `pace: fixed`"
            )
        slots: Ids = self.slots[np.asarray(rounds) - 1]
        return slots


@dataclass(frozen=True, eq=False, kw_only=True)
class AvailabilityTraceProcess:
    """A client is available in a round if the round starts inside a session of its device.

    Attributes
    ----------
    clients : the sorted clients that have a device. The other arrays have one value for each of them.
    devices, shifts_s : the device in `sessions`, and the seconds by which the client is ahead of it.
    offset_s : the time on the log's clock at which round 1 starts.
    begin_s, lengths_s : with `cycle`, the replay returns to the time `begin_s` after so many seconds.
    until_s : the end of the part of the log that is kept.
    timetable : when the rounds start, or None if they follow each other by `round_s`.
    shift_unit_s : copies are ahead by multiples of this, a day or a week.
    """

    num_clients: int
    log: DeviceLog
    sessions: Sessions
    clients: Ids
    devices: Ids
    shifts_s: Vector
    round_s: float
    offset_s: float
    begin_s: float
    until_s: float
    lengths_s: Vector
    cycle: bool
    dropouts: bool
    probabilities: None = None
    timetable: Timetable | None = None
    shift_unit_s: float = DAY_S

    @property
    def start_s(self) -> Vector:
        return self.sessions.start_s

    @property
    def end_s(self) -> Vector:
        return self.sessions.end_s

    def cohort(self, round: int) -> Ids:
        """Return the clients that are online at the start of a round."""
        times = self.compute_round_times(round)
        return self.clients[times < self.sessions.find_ends(self.devices, times)]

    def compute_round_times(self, rounds: int | Ids, places: Ids | slice = _ALL) -> Vector:
        """Return the time in its device's log at which a round starts for each of `clients[places]`."""
        return self._shift(self._locate(self.get_slots(rounds), places), places)

    def get_slots(self, rounds: int | Ids) -> Ids:
        """Return at which multiples of `round_s` these rounds start."""
        return np.asarray(rounds - 1) if self.timetable is None else self.timetable.look_up(rounds)

    def count_seconds(self, rounds: int) -> float:
        """Return how much of the log the first rounds cover."""
        return (int(self.get_slots(rounds)) + 1) * self.round_s if rounds else 0.0

    def find_next_slots(self, slot: int) -> Vector:
        """Return `slot` for each client that is online then, and else a later slot before which it stays offline."""
        now = self._locate(np.asarray(slot), _ALL)
        times = self._shift(now, _ALL)
        wait_s = self.sessions.find_next_starts(self.devices, times) - times
        has_sessions = np.diff(self.sessions.offsets)[self.devices] > 0
        # A client's time jumps when the replay, or its own copy, reaches the end.
        for position in (now, now + self.shifts_s):
            left_s = self.begin_s + self.lengths_s - position
            wait_s = np.where(has_sessions & (left_s > 0), np.minimum(wait_s, left_s), wait_s)
        # Rounding down leaves a close call to the comparison that also decides the cohort.
        later = slot + np.maximum(np.floor(wait_s / self.round_s), 1)
        slots = np.full(self.num_clients, np.inf)
        slots[self.clients] = np.where(times < self.sessions.find_ends(self.devices, times), slot, later)
        return slots

    def _locate(self, slots: Ids, places: Ids | slice) -> Vector:
        now = self.offset_s + slots.astype(np.float64) * self.round_s
        if self.cycle:
            now = self.begin_s + np.fmod(now - self.begin_s, self.lengths_s[places])
        return now

    def _shift(self, now: Vector, places: Ids | slice) -> Vector:
        lengths_s = self.lengths_s[places]
        own = now + self.shifts_s[places]
        has_wrapped = (own >= self.begin_s + lengths_s) & (now < self.begin_s + lengths_s)
        times: Vector = own - has_wrapped * self._wraps_s[places]
        return times

    def compute_seconds_left(self, rounds: int | Ids, places: Ids | slice = _ALL) -> Vector:
        """Return how long each of `clients[places]` stays online from the start of a round, or 0 if it is offline."""
        times = self.compute_round_times(rounds, places)
        ends = self.sessions.find_ends(self.devices[places], times)
        last_s = min(self.until_s, self.log.observed_s) if self.log.periods_s is None else self.lengths_s[places]
        # The end of the log is no departure.
        return np.where(times < ends, np.where(ends >= last_s, np.inf, ends - times), 0.0)

    def compute_shares(self) -> Vector:
        """Return the share of one pass through the stretch in which each of the run's clients is online."""
        first_s = self.begin_s + self.shifts_s
        last_s = self.begin_s + self.lengths_s
        again_s = last_s - self._wraps_s
        seconds = self.sessions.sum_seconds(self.devices, first_s, last_s)
        seconds += self.sessions.sum_seconds(self.devices, again_s, again_s + self.shifts_s)
        shares = np.zeros(self.num_clients)
        # Rounding noise must not rank clients that are online equally long.
        shares[self.clients] = (seconds / self.lengths_s).round(12).clip(0, 1)
        return shares

    def find_seen(self, rounds: range, needed_s: float | Vector = 0.0) -> Mask:
        """Mark the clients that are online at the start of one of these rounds, and stay for `needed_s` seconds."""
        is_seen = np.zeros(self.num_clients, bool)
        needed = np.broadcast_to(needed_s, self.num_clients)[self.clients]
        places = np.flatnonzero(np.diff(self.sessions.offsets)[self.devices])
        while rounds and len(places):
            size = 1 + _BLOCK_CELLS // len(places)
            left_s = self.compute_seconds_left(np.array(rounds[:size])[:, None], places).max(axis=0)
            stays = (left_s > 0) & (left_s >= needed[places])
            is_seen[self.clients[places[stays]]] = True
            places = places[~stays]
            rounds = rounds[size:]
        return is_seen

    @cached_property
    def _wraps_s(self) -> Vector:
        """A copy that reaches the end goes back by whole days or weeks, and so keeps the others' rhythm."""
        units = self.lengths_s // self.shift_unit_s
        return np.where(units >= 2, units * self.shift_unit_s, self.lengths_s)
