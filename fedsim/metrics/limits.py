"""A *limit* is a fact about a run that a reader of its result should know, such as that some clients were not scored.

A summary holds their texts by kind under `limits`, and counts of replies and clients under `attendance`. Summaries that
were sent to a service can have any form.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal

from fedsim.metrics.summary_types import Summary

LIMITS: Final = "limits"
ATTENDANCE: Final = "attendance"

ISOLATION = "isolation"
OFFLINE_CLIENTS = "offline_clients"
"""The early warning about a trace. At the end of the run, `NEVER_CONTRIBUTED` has the exact count."""


@dataclass(frozen=True)
class Shortfall:
    """Two keys of the section `attendance`, and the words that follow "3 of 10"."""

    part: str
    whole: str
    words: str

    def count(self, summaries: Iterable[Summary]) -> tuple[int, int]:
        """Return the part and the whole, summed over the runs that recorded them."""
        part = 0
        whole = 0
        for summary in summaries:
            section = _get_section(summary, ATTENDANCE)
            match section.get(self.part), section.get(self.whole):
                case int(own), int(total) if 0 <= own <= total:
                    part += own
                    whole += total
        return part, whole


LATE = Shortfall("late", "invited", "requested replies were late for the deadline")
NEVER_CONTRIBUTED = Shortfall("never_contributed", "clients", "clients never contributed an update")
SHORTFALLS = (LATE, NEVER_CONTRIBUTED)


def read_limits(summary: Summary) -> dict[str, str]:
    """Return a run's limits by kind."""
    return {kind: str(text) for kind, text in _get_section(summary, LIMITS).items()}


def describe_shortfalls(summary: Summary) -> list[str]:
    """Say how many of a run's replies and clients did not count.

    >>> describe_shortfalls({"attendance": {"late": 0, "invited": 9, "never_contributed": 2, "clients": 5}})
    ['2 of 5 clients never contributed an update']
    """
    counts = {shortfall.words: shortfall.count([summary]) for shortfall in SHORTFALLS}
    return [f"{part:,} of {whole:,} {words}" for words, (part, whole) in counts.items() if part]


def _get_section(summary: Summary, key: Literal["attendance", "limits"]) -> Mapping[str, object]:
    section = summary.get(key) if isinstance(summary, Mapping) else None
    return section if isinstance(section, Mapping) else {}
