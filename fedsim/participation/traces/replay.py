"""The participation process that replays a log."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.participation.traces.options import DAY_S
from fedsim.participation.traces.sessions import Sessions

if TYPE_CHECKING:
    from fedsim.participation.traces.log import DeviceLog

_BLOCK_CELLS = 1 << 14
_ALL = slice(None)


@dataclass(frozen=True, eq=False, kw_only=True)
class AvailabilityTraceProcess:
    """A client is available in a round if the round starts inside a session of its device.

    Attributes
    ----------
    clients : the sorted clients that have a device. The other arrays have one value for each of them.
    devices, shifts_s : the device in `sessions`, and the seconds by which the client is ahead of it.
    offset_s : the time on the log's clock at which round 1 starts.
    begin_s, lengths_s : with `cycle`, the replay returns to the time `begin_s` after so many seconds.
    until_s : the end of the stretch of the log.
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

    @property
    def window_offsets(self) -> Ids:
        return self.sessions.offsets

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
        lengths_s = self.lengths_s[places]
        now = self.offset_s + (np.asarray(rounds, np.float64) - 1) * self.round_s
        if self.cycle:
            now = self.begin_s + np.fmod(now - self.begin_s, lengths_s)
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
        """A copy that reaches the end goes back by whole days, and so keeps the others' time of day."""
        days = self.lengths_s // DAY_S
        return np.where(days >= 2, days * DAY_S, self.lengths_s)
