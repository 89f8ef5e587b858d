"""Find the order of a log's rows, its repeated times and its breaks."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.data.reading.table_options import RepeatedTimes
from fedsim.tabular.numbers import Mask, Vector
from fedsim.tabular.text_column import Ints

BREAK_FACTOR = 1.5
"""A step of more than this many usual steps is a break. One missing row makes a break, and jitter does not."""


@dataclass(frozen=True)
class TimeOptions:
    """The keys that order the rows. Without `columns` of times, the rows are in order and evenly spaced.

    `auto` and `ordered` keep all rows of one time.
    """

    columns: tuple[str, ...] = ()
    format: str | None = None
    max_step: float | None = None
    recording: str | None = None
    repeated: RepeatedTimes = "error"


@dataclass(frozen=True)
class RowOrder:
    """Where each row of a file lies in time.

    Attributes
    ----------
    recordings : the number of each row's recording. No two clients or files share one.
    ticks : they sort by recording and time, and rise by 1 except at a break or a new recording. Rows that repeat a
        time share a tick.
    is_kept : marks one row for each tick, or all rows if repeats are kept.
    steps : the shortest and the longest of the recordings' median steps, if there are times.
    """

    recordings: Ints
    ticks: Ints
    is_kept: Mask
    steps: tuple[float, ...] = ()

    def average(self, values: Vector) -> Vector:
        """Return for each row the mean of the readings at its tick, or NaN if there is none."""
        is_read = ~np.isnan(values)
        with np.errstate(invalid="ignore"):
            means = np.bincount(self.ticks, np.where(is_read, values, 0)) / np.bincount(self.ticks, is_read)
        return np.asarray(means[self.ticks], np.float64)


def order_rows(times: Vector | None, recordings: Ints, options: TimeOptions) -> RowOrder:
    """Sort the rows of each recording by time.

    >>> order = order_rows(np.array([2.0, 1, 2, 3, 9]), np.zeros(5, int), TimeOptions(repeated="last"))
    >>> order.ticks.tolist(), order.is_kept.tolist()
    ([3, 2, 3, 4, 6], [False, True, True, True, True])
    """
    order = np.lexsort((recordings,) if times is None else (times, recordings))
    increments = np.full(len(order), 2)
    bounds = np.flatnonzero(np.diff(recordings[order])) + 1
    medians: list[float] = []
    for first, rows in zip([0, *bounds], np.split(order, bounds), strict=True):
        counts: Ints | int = 1 if times is None else 0
        if times is not None and (steps := np.diff(times[rows])).any():
            medians.append(float(np.quantile(steps[steps > 0], 0.5, method="lower")))
            # The tolerance is for rounding: 0.8 - 0.7 exceeds 0.1.
            limit = (options.max_step or BREAK_FACTOR * medians[-1]) * (1 + 1e-4)
            counts = np.where(steps > limit, 2, steps > 0)
        increments[first + 1 : first + len(rows)] = counts
    ticks = np.empty(len(order), np.int64)
    ticks[order] = np.cumsum(increments)
    is_kept = np.ones(len(order), bool)
    if options.repeated not in ("auto", "ordered"):
        is_kept[order] = np.roll(increments, -1 if options.repeated == "last" else 0) > 0
    extremes = sorted({min(medians), max(medians)}) if medians else []
    return RowOrder(recordings, ticks, is_kept, tuple(extremes))


def number_combinations(first: Ints, *others: Ints) -> Ints:
    """Number the distinct combinations of codes in sorted order.

    >>> number_combinations(np.array([5, 0, 0, 5]), np.array([1, 1, -1, 1])).tolist()
    [2, 1, 0, 2]
    """
    for codes in others:
        first = np.unique(first * (np.ptp(codes) + 1) + codes, return_inverse=True)[1]
    return first
