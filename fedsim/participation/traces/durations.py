"""Read how long the sessions of a log last, and doubt a unit that nobody has stated."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.participation.traces.options import LogFormat
from fedsim.participation.traces.table import LogTable
from fedsim.tabular.durations import (
    DAY_S,
    UNIT_NAMES,
    UNIT_S,
    NamedUnit,
    find_short_clock_unit,
    find_unit,
    format_duration,
    is_short_clock,
    parse_duration_texts,
)

_SAMPLE_ROWS = 100_000
_MIN_PAUSES = 3
_MIN_STARTS_AS_EVIDENCE = 10
_SHORTEST_SESSIONS_S = {"h": 600, "min": 60}
"""A log whose times are whole hours, or whole minutes, hardly records shorter sessions."""


@dataclass(frozen=True)
class DurationUnit:
    """The unit of a column's numbers. `source` is "duration_unit", "name", "time_unit", "assumed" or "cells"."""

    column: str
    unit: str
    source: str
    doubt: str | None = None


@dataclass(frozen=True, eq=False)
class Durations:
    """The seconds of each row, or NaN. `units` has each different way in which a file of the log was read."""

    seconds: Vector
    is_number: Mask
    is_wrong: Mask
    units: tuple[DurationUnit, ...]


def read_durations(table: LogTable, format: LogFormat) -> Durations:
    """Read the column `duration`."""
    column = table.parse("duration")
    names = [file.cells.names[file.roles["duration"][-1]] for file in table.files]
    units = [_choose_unit(name, _find_unit(name), format) for name in names]
    rows_per_file = np.diff(table.origins.ends, prepend=0)
    seconds = column.values * np.repeat([UNIT_S[one.unit] for one in units], rows_per_file)
    is_unread = np.zeros(len(seconds), bool)
    if column.is_text.any():
        texts, codes = column.cells.factorize()
        parsed = parse_duration_texts(texts, format.duration_unit or find_short_clock_unit(column.name))
        seconds = np.where(column.is_text, parsed[codes], seconds)
        is_missing = np.array([text.strip() == "NaT" for text in texts])
        is_unread = column.is_text & np.isnan(seconds) & ~is_missing[codes]
    is_number = ~np.isnan(column.values)
    if not is_number.any():
        units = [DurationUnit(column.name, "s", "cells")]
    is_wrong = is_unread | (seconds < 0) | np.isinf(seconds)
    return Durations(seconds, is_number, is_wrong, tuple(dict.fromkeys(units)))


# A folder may have a file for each of many devices.
_find_unit = lru_cache(maxsize=16)(find_unit)


def _choose_unit(column: str, named: NamedUnit, format: LogFormat) -> DurationUnit:
    if format.duration_unit is not None:
        return DurationUnit(column, format.duration_unit, "duration_unit")
    if named.unit is not None:
        unit = named.unit
        source = "name"
    elif format.time_unit is not None:
        unit = format.time_unit
        source = "time_unit"
    else:
        unit = "s"
        source = "assumed"
    doubt = None
    if named.doubted_word is not None and named.doubted_units != (unit,):
        doubt = (
            f"the column {column!r} is read in {UNIT_NAMES[unit]}, but {named.doubted_word!r} in its name may or may "
            f"not be its unit; set `duration_unit` to that unit, or to `{unit}` to confirm"
        )
    return DurationUnit(column, unit, source, doubt)


def explain_wrong_duration(cell: str) -> str:
    """Return why a cell is refused."""
    if is_short_clock(cell):
        return (
            f"{cell!r} may be hours and minutes, or minutes and seconds; set `duration_unit: h` or `duration_unit: min`"
        )
    if cell.startswith(("1899-", "1900-")) or cell.upper().endswith(("AM", "PM")):
        return (
            f"{cell!r} is a date or a time of day, and no duration; give the spreadsheet's column the format [h]:mm:ss"
        )
    forms = "1:30:00, 1-02:00:00, 1 days 02:00:00, PT1H30M or 1h 30min"
    return f"{cell!r} is no duration; write a number of at least 0, or a form such as {forms}"


def list_duration_doubts(durations: Durations, devices: Ids, start: Vector, *, has_dates: bool) -> list[str]:
    """Return the doubts about the columns' names, or else about sessions that do not suit the log's times."""
    if doubts := [one.doubt for one in durations.units if one.doubt]:
        return doubts
    chosen = durations.units[0]
    # Logs often have times in milliseconds beside durations in seconds.
    is_borrowed = chosen.source == "time_unit" and chosen.unit != "s" and not has_dates
    if chosen.source != "assumed" and not is_borrowed:
        return []
    seconds = np.where(durations.is_number, durations.seconds, np.nan)
    evidence = _describe_implausible_lengths(devices, start, seconds)
    if evidence is None:
        return []
    return [
        f"the column {chosen.column!r} names no unit and is read in {UNIT_NAMES[chosen.unit]}, so {evidence}; "
        f"set `duration_unit` to ms, s, min, h or d, or to `{chosen.unit}` to confirm"
    ]


def _describe_implausible_lengths(devices: Ids, start: Vector, seconds: Vector) -> str | None:
    """Compare the sessions with the precision of the times, and with the time to each device's next start."""
    is_sampled = devices % (1 + len(devices) // _SAMPLE_ROWS) == 0
    rows = np.flatnonzero(is_sampled & (seconds > 0) & ~np.isnan(start))
    if not len(rows):
        return None
    rows = rows[np.lexsort((start[rows], devices[rows]))]
    median_s = float(np.median(seconds[rows]))
    lasts = f"the median session lasts {format_duration(median_s)}"
    if len(np.unique(start[rows])) >= _MIN_STARTS_AS_EVIDENCE:
        for unit, shortest_s in _SHORTEST_SESSIONS_S.items():
            if median_s < shortest_s and not (start[rows] % UNIT_S[unit]).any():
                return f"{lasts}, although the log's times are whole {UNIT_NAMES[unit]}"
    steps_s = np.diff(start[rows])
    has_next = (np.diff(devices[rows]) == 0) & (steps_s > 0)
    if has_next.sum() < _MIN_PAUSES:
        span_s = float(np.ptp(start[rows]))
        is_long = median_s > max(10 * span_s, 7 * DAY_S)
        is_short = 1000 * median_s < span_s or median_s < 1 <= span_s / 60
        return f"{lasts}, although the sessions start within {format_duration(span_s)}" if is_long or is_short else None
    steps_s = steps_s[has_next]
    step_s = float(np.median(steps_s))
    is_long = median_s > 2 * step_s
    # Real sessions come in bursts. If they were 60 times as long, many would run into the next.
    would_fit_as_minutes = np.mean(60 * seconds[rows[:-1]][has_next] <= 1.1 * steps_s) >= 0.95
    if is_long or would_fit_as_minutes or 1000 * median_s < step_s:
        return f"{lasts}, although a device starts one about every {format_duration(step_s)}"
    return None
