"""Read how long the sessions of a log last."""

from __future__ import annotations

import re

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.participation.traces.options import UNIT_S, TimeUnit
from fedsim.tabular.table_column import TableColumn

_UNIT_WORDS = {
    "ms": "ms|millis|milliseconds",
    "s": "s|secs?|seconds",
    "min": "mins?|minutes",
    "h": "h|hrs?|hours",
    "d": "d|days",
}
_CLOCK = re.compile(r"(?:(\d+)(?::| days?,? ))?(\d+):([0-5]?\d):([0-5]?\d(?:[.,]\d+)?)")


def parse_durations(column: TableColumn, unit: TimeUnit | None) -> Vector:
    """Return seconds, or NaN for a blank or unreadable cell. A unit in the column's name goes before `unit`."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+", column.name)
    named = (one for one, pattern in _UNIT_WORDS.items() if words and re.fullmatch(pattern, words[-1].lower()))
    # A column that is called only `d` or `s` names no unit.
    found = next(named, None) if len(column.name) > 1 else None
    seconds = column.values * UNIT_S[found or unit or "s"]
    if column.is_text.any():
        texts, codes = column.cells.factorize()
        seconds = np.where(column.is_text, np.array([_parse_clock(text) for text in texts])[codes], seconds)
    return seconds


def _parse_clock(text: str) -> float:
    """Two parts are refused, because 12:30 may be hours or minutes.

    >>> _parse_clock("1:30:00"), _parse_clock("01:00:00:05"), _parse_clock("2 days 00:00:00.5"), _parse_clock("12:30")
    (5400.0, 86405.0, 172800.5, nan)
    """
    match = _CLOCK.fullmatch(text.strip())
    if match is None:
        return np.nan
    days, hours, minutes, seconds = (float(part.replace(",", ".")) for part in match.groups("0"))
    return ((24 * days + hours) * 60 + minutes) * 60 + seconds
