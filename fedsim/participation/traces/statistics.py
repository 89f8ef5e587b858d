"""Describe a log, and the part of it that a run uses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.participation.traces.replay import AvailabilityTraceProcess
from fedsim.participation.traces.sessions import Sessions
from fedsim.tabular.durations import UNIT_NAMES, format_duration

_NUM_BINS = 400
_UNIT_SOURCES = {
    "duration_unit": "from duration_unit",
    "name": "from its name",
    "time_unit": "from time_unit",
    "assumed": "assumed; duration_unit sets another unit",
}


@dataclass(frozen=True, eq=False)
class LogSummary:
    """Times count from the start of the log.

    Attributes
    ----------
    numbers : the entry of participation.json.
    edges_s, online : bins over the whole log, and the mean number of its devices that are online in each.
    used_s : the stretches that the rounds cover.
    sessions_s, absences_s : the lengths in the kept stretch, for the devices in use. An absence lies between sessions.
    """

    numbers: dict[str, Any]
    edges_s: Vector
    online: Vector
    used_s: list[tuple[float, float]]
    sessions_s: Vector
    absences_s: Vector


def summarize_log(trace: AvailabilityTraceProcess, rounds: int) -> LogSummary:
    """Describe the log of a run of so many rounds."""
    log = trace.log
    sessions = trace.sessions
    edges_s = np.linspace(log.first_s, log.last_s, _NUM_BINS + 1)
    online = np.diff(_sum_device_seconds(log.sessions.cut(log.first_s, log.last_s), edges_s)) / np.diff(edges_s)
    devices = sessions.devices
    is_used = np.isin(devices, trace.devices)
    sessions_s = (sessions.end_s - sessions.start_s)[is_used]
    absences_s = (sessions.start_s[1:] - sessions.end_s[:-1])[is_used[1:] & (np.diff(devices) == 0)]
    departs = sessions.end_s[is_used] < min(trace.until_s, log.observed_s)
    leaving_s = np.minimum(sessions_s[departs], trace.round_s).sum()
    used_s = _list_used_stretches(trace, rounds)
    shares = trace.compute_shares()
    numbers = {
        "file": log.path.name,
        "devices": len(log.names),
        "copies": int(np.count_nonzero(trace.shifts_s)),
        "span": [log.clock.describe(time) for time in (log.first_s, log.last_s)],
        "span_s": log.last_s - log.first_s,
        "kept": [log.clock.describe(time) for time in (trace.begin_s, trace.until_s)],
        "used": [[log.clock.describe(time) for time in stretch] for stretch in used_s],
        "used_s": sum(last - first for first, last in used_s),
        "passes": trace.count_seconds(rounds) / float(trace.lengths_s.max()) if trace.cycle else None,
        "devices_online": float(online.mean()),
        "availability": _describe_spread(shares),
        "session_s": _describe_spread(sessions_s),
        "absence_s": _describe_spread(absences_s),
        "leaving_within_a_round": float(leaving_s / sessions_s.sum()) if len(sessions_s) else 0.0,
    }
    if log.align is not None:
        numbers["align"] = log.align
    if log.duration_units:
        numbers["durations"] = [
            {"column": one.column, "unit": one.unit, "source": one.source} for one in log.duration_units
        ]
    used_s = [(first - log.first_s, last - log.first_s) for first, last in used_s]
    return LogSummary(numbers, edges_s - log.first_s, online, used_s, sessions_s, absences_s)


def tabulate_log(numbers: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the rows that `fedsim participation` prints about a log."""
    used = ", then ".join(" to ".join(stretch) for stretch in numbers["used"]) or "none"
    repeats = f", {numbers['passes']:.3g} times" if (numbers["passes"] or 0) > 1 else ""
    copies = f"; {numbers['copies']:,} clients have shifted copies" if numbers["copies"] else ""
    moved = f", after moving each device by whole {numbers['align']}s" if "align" in numbers else ""
    rows = [
        ("span", f"{' to '.join(numbers['span'])} ({format_duration(numbers['span_s'])}){moved}"),
        (
            "devices online",
            f"{numbers['devices_online']:,.1f} of {numbers['devices']:,} on average in that span{copies}",
        ),
        ("part used", f"{used} ({format_duration(numbers['used_s'])}{repeats})"),
        *(("durations", _describe_unit(**one)) for one in numbers.get("durations", ())),
        ("period kept", f"{' to '.join(numbers['kept'])}, in which:"),
    ]
    for title, key in ("clients' time online", "availability"), ("sessions", "session_s"), ("absences", "absence_s"):
        write = _format_share if key == "availability" else format_duration
        if spread := {name: write(value) for name, value in numbers[key].items()}:
            rows.append((title, "median {median}; 80 % lie between {p10} and {p90}".format_map(spread)))
    return [*rows, ("leave within a round", f"{_format_share(numbers['leaving_within_a_round'])} of those online")]


def _describe_unit(column: str, unit: str, source: str) -> str:
    if source == "cells":
        return f"column {column!r}, in which each cell states its unit"
    return f"column {column!r} in {UNIT_NAMES[unit]} ({_UNIT_SOURCES[source]})"


def _format_share(share: float) -> str:
    return f"{100 * share:.3g} %"


def _describe_spread(values: Vector) -> dict[str, float]:
    shares = {"p10": 0.1, "median": 0.5, "p90": 0.9} if len(values) else {}
    return {name: float(np.quantile(values, share)) for name, share in shares.items()}


def _sum_device_seconds(sessions: Sessions, times: Vector) -> Vector:
    """Return the seconds that all devices together have been online by each time."""

    def sum_since(moments: Vector) -> Vector:
        moments = np.sort(moments - times[0])
        counts = moments.searchsorted(times - times[0])
        sums: Vector = counts * (times - times[0]) - np.append(0, np.cumsum(moments))[counts]
        return sums

    return sum_since(sessions.start_s) - sum_since(sessions.end_s)


def _list_used_stretches(trace: AvailabilityTraceProcess, rounds: int) -> list[tuple[float, float]]:
    run_s = trace.count_seconds(rounds)
    length_s = float(trace.lengths_s.max())
    if not trace.cycle:
        stretches = [(trace.offset_s, trace.offset_s + run_s)]
    elif run_s >= length_s:
        stretches = [(trace.begin_s, trace.until_s)]
    else:
        first = trace.begin_s + (trace.offset_s - trace.begin_s) % length_s
        stretches = [(first, first + run_s), (trace.begin_s, first + run_s - length_s)]
    stretches = [
        (max(first, trace.log.first_s), min(last, trace.until_s, trace.log.last_s)) for first, last in stretches
    ]
    return [(first, last) for first, last in stretches if first < last]
