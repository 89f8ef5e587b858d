"""Every shape of log becomes one value: the sessions [start, end) in which each device was online."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask

Rows = tuple[Ids, Vector, Vector]
"""The device, start and end of sessions in any order. They may overlap, or have no length."""


@dataclass(frozen=True, eq=False)
class Sessions:
    """Device k has the sessions from `offsets[k]` to `offsets[k + 1] - 1`. They are sorted, and do not touch."""

    offsets: Ids
    start_s: Vector
    end_s: Vector

    @classmethod
    def merge(cls, num_devices: int, devices: Ids, start: Vector, end: Vector) -> Sessions:
        """Sort sessions, and join those of a device that touch or overlap."""
        if not (has_length := start < end).all():
            devices = devices[has_length]
            start = start[has_length]
            end = end[has_length]
        devices, start, end = merge_availability_windows(devices, start, end)
        return cls(devices.searchsorted(np.arange(num_devices + 1)), start, end)

    @property
    def num_devices(self) -> int:
        return len(self.offsets) - 1

    @property
    def devices(self) -> Ids:
        """The device of each session."""
        return np.repeat(np.arange(self.num_devices), np.diff(self.offsets))

    def cut(self, first_s: float, last_s: float) -> Sessions:
        """Keep what lies between two times."""
        kept = np.flatnonzero((self.end_s > first_s) & (self.start_s < last_s))
        return Sessions(
            kept.searchsorted(self.offsets), self.start_s[kept].clip(min=first_s), self.end_s[kept].clip(max=last_s)
        )

    def find_ends(self, devices: Ids, times: Vector) -> Vector:
        """Return the end of each device's last session that has begun by its time, or minus infinity."""
        return self._get_previous_ends(devices, self._find_next(devices, times))

    def find_next_starts(self, devices: Ids, times: Vector) -> Vector:
        """Return the start of each device's first session after its time, or infinity."""
        following = self._find_next(devices, times)
        has_next = following < self.offsets[devices + 1]
        starts = np.full(following.shape, np.inf)
        starts[has_next] = self.start_s[following[has_next]]
        return starts

    def sum_seconds(self, devices: Ids, since: Vector, until: Vector) -> Vector:
        """Return how long each device is online between its two times."""

        def count(times: Vector) -> Vector:
            following = self._find_next(devices, times)
            still_to_come = np.maximum(self._get_previous_ends(devices, following) - times, 0)
            return self._summed_lengths[following] - still_to_come

        return count(until) - count(since)

    @cached_property
    def _summed_lengths(self) -> Vector:
        return np.append(0, np.cumsum(self.end_s - self.start_s))

    def _get_previous_ends(self, devices: Ids, following: Ids) -> Vector:
        has_previous = following > self.offsets[devices]
        ends = np.full(following.shape, -np.inf)
        ends[has_previous] = self.end_s[following[has_previous] - 1]
        return ends

    def _find_next(self, devices: Ids, times: Vector) -> Ids:
        """Find each device's first session that starts after its time, by one binary search for all."""
        low = np.broadcast_to(self.offsets[devices], times.shape)
        high = self.offsets[devices + 1]
        while (is_open := low < high).any():
            middle = (low + high) // 2
            # A finished search may point past the last session.
            has_begun = is_open & (self.start_s.take(middle, mode="clip") <= times)
            low = np.where(has_begun, middle + 1, low)
            high = np.where(has_begun, high, middle)
        return low


def merge_availability_windows(clients: Ids, start: Vector, end: Vector) -> Rows:
    """Sort sessions by client and time, and join those of a client that touch or overlap.

    >>> clients, starts, ends = np.array([1, 0, 1]), np.array([5.0, 0.0, 2.0]), np.array([9.0, 1.0, 5.0])
    >>> [column.tolist() for column in merge_availability_windows(clients, starts, ends)]
    [[0, 1], [0.0, 2.0], [1.0, 9.0]]
    """
    order = _order_rows(clients, start)
    clients = clients[order]
    start = start[order]
    end = end[order]
    # A device is online while more sessions have begun than ended, so it does not matter which end is whose.
    opens = _mark_changes(clients)
    end = _sort_within_runs(opens, end)
    opens[1:] |= start[1:] > end[:-1]
    return clients[opens], start[opens], end[np.roll(opens, -1)]


def pair_changes(devices: Ids, times: Vector, is_online: Mask, last_s: float) -> tuple[Rows, Mask]:
    """Return the time from each row to its device's next, and the state in it. Opposite rows at one time cancel."""
    order = _order_rows(devices, times)
    devices = devices[order]
    times = times[order]
    is_online = is_online[order]
    moments = np.flatnonzero(_mark_changes(devices) | _mark_changes(times))
    kept = moments[np.logical_and.reduceat(is_online, moments) == np.logical_or.reduceat(is_online, moments)]
    devices = devices[kept]
    times = times[kept]
    ends = np.roll(np.where(_mark_changes(devices), last_s, times), -1)
    return (devices, times, ends), is_online[kept]


def _sort_within_runs(is_first: Mask, values: Vector) -> Vector:
    values = values.copy()
    bounds = np.append(np.flatnonzero(is_first), len(values))
    falls = np.flatnonzero((values[1:] < values[:-1]) & ~is_first[1:])
    for run in np.unique(bounds.searchsorted(falls, "right")).tolist():
        values[bounds[run - 1] : bounds[run]].sort()
    return values


def _mark_changes(values: Ids | Vector) -> Mask:
    is_new = np.ones(len(values), bool)
    is_new[1:] = values[1:] != values[:-1]
    return is_new


def _order_rows(devices: Ids, times: Vector) -> Ids | slice:
    """Sort by device and then by time, several times as fast as `np.lexsort`."""
    if np.where(devices[1:] == devices[:-1], times[1:] >= times[:-1], devices[1:] > devices[:-1]).all():
        return slice(None)
    by_time = np.argsort(times)
    keys: Ids = devices[by_time] * len(times) + np.arange(len(times))
    keys.sort()
    return by_time[keys % len(times)]
