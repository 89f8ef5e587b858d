"""Show simulated time in the unit that suits its length. Files and frames keep seconds."""

from __future__ import annotations

from collections.abc import Iterable
from math import isfinite
from typing import NamedTuple

from fedsim.tabular.durations import UNIT_NAMES, UNIT_S, choose_unit


class TimeUnit(NamedTuple):
    """A unit's name in the plural, and its length."""

    name: str
    seconds: float

    def rename(self, title: str) -> str:
        """Put this unit into a title such as "simulated time (s)"."""
        return title if self.seconds == 1 else title.replace("(s)", f"({self.name})")


def choose_time_unit(seconds: Iterable[float]) -> TimeUnit:
    """Return the unit for the longest of some times.

    >>> choose_time_unit([30, 561_600, float("inf")]), choose_time_unit([]).name
    (TimeUnit(name='days', seconds=86400.0), 'seconds')
    """
    unit = choose_unit(max(filter(isfinite, seconds), default=0.0))
    return TimeUnit(UNIT_NAMES[unit], UNIT_S[unit])
