"""The key `align`: let devices that were recorded at different times begin together."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.traces.options import DAY_S, WEEK_S, Alignment
from fedsim.participation.traces.sessions import Sessions

_FIRST_MONDAY_S = 4 * DAY_S
_MIN_UNIX_S = 1e8
"""The year 1973. Smaller numbers count from the start of a recording, and have no weekdays."""


def find_shifts(times: Sequence[Vector], devices: Ids, origin_s: float, period: Alignment) -> Vector:
    """Return the seconds by which each row moves back, so that every device begins in the log's first day or week.

    `times` are columns of seconds since `origin_s`, and may have gaps.

    >>> hours = np.array([0.0, 30.0, 46.0])
    >>> (find_shifts([3600 * hours], np.array([0, 0, 1]), 8 * 3600, "day") / 3600).tolist()
    [0.0, 0.0, 48.0]
    """
    period_s = WEEK_S if period == "week" else DAY_S
    first_s = np.full(devices.max() + 1, np.nan)
    for column in times:
        np.fmin.at(first_s, devices, column)
    elapsed_s = (origin_s - _FIRST_MONDAY_S if origin_s >= _MIN_UNIX_S else origin_s) % period_s
    periods = np.nan_to_num((first_s + elapsed_s).round(6) // period_s)
    shifts_s: Vector = period_s * periods[devices]
    return shifts_s


def hardly_overlap(sessions: Sessions) -> bool:
    """Return whether the devices begin on different days, and at most half are ever between their first and last."""
    has_sessions = np.diff(sessions.offsets) > 0
    starts = np.sort(sessions.start_s[sessions.offsets[:-1][has_sessions]])
    ends = np.sort(sessions.end_s[sessions.offsets[1:][has_sessions] - 1])
    together = np.arange(1, len(starts) + 1) - ends.searchsorted(starts, "right")
    return bool(2 * together.max() <= len(starts) and starts[-1] > starts[0] + DAY_S)
