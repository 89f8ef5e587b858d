"""Read a time that a user writes, such as `test_after`, like the column that it refers to."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import isfinite

import numpy as np
import pyarrow as pa

from fedsim.core.config.time_values import convert_time_value
from fedsim.tabular.time_formats import DAY, YEAR, get_cycle, parse_dates
from fedsim.tabular.times import NUMBER, USUAL_TEXT_FORMATS, TimeError, parse_times

_PLAIN_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_OFFSET = re.compile(r"(?i)\d:\d\d[\d:.,]*\s*(?:[ap]m\s*)?(?:utc|gmt)?(z|utc|gmt|[-+]\d\d?(?::?\d\d)?)$")
_DIGIT_DATES = {4: "%Y", 6: "%Y%m", 8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}
_UNIX_UNITS_S = (1.0, 1e-3, 1e-6, 1e-9)
_MIN_UNIX_S = 1e8
_MAX_UNIX_S = 1e11
"""Unix times are recognized from 1973 to 5138."""
_SPREADSHEET_DAY_OF_1970 = 25_569
_SPREADSHEET_DAY_OF_2100 = 73_051
_FORMS = "write it as in the file, or like 2024, 2024-01 or 2024-01-31 14:05"


@dataclass(frozen=True)
class TimeScale:
    """How a column counts time.

    Attributes
    ----------
    format : that of `Times`.
    first, last : the earliest and the latest value, in seconds since 1970 if the column has dates.
    unit_s : the seconds in one unit of a column of numbers, if the user has stated them.
    """

    format: str
    first: float
    last: float
    unit_s: float | None = None

    def holds(self, value: float, margin: float = 0.0) -> bool:
        return self.first - margin <= value <= self.last + margin

    def measure_distance(self, value: float) -> float:
        return max(self.first - value, value - self.last, 0.0)


def read_written_time(written: object, scale: TimeScale) -> float:
    """Return a time as a value of the column. A year or a month means its start.

    Raises
    ------
    TimeError : it is no time, or it has two readings.

    Examples
    --------
    >>> dates, milliseconds = TimeScale("%Y-%m-%d", -3e8, 1.7e9), TimeScale("number", 1.5e12, 1.7e12)
    >>> read_written_time(2020, dates), read_written_time("2020-01", milliseconds)
    (1577836800.0, 1577836800000.0)
    """
    text = _to_text(written)
    if scale.format in (NUMBER, "%s"):
        return _read_against_numbers(text, scale)
    return _read_against_dates(text, scale)


def describe_missing_offset(written: object, cell: str) -> str | None:
    """Warn if a date counts as UTC, although the column's `cell` is in another time zone."""
    text = _to_text(written)
    offset = _OFFSET.search(cell.strip())
    is_unix_time = _PLAIN_NUMBER.fullmatch(text) and len(text) > 8
    if offset is None or not re.search("[1-9]", offset[1]) or is_unix_time or _OFFSET.search(text):
        return None
    remedy = f"write a time of day with that offset, as in 2024-01-31T00:00{offset[1]}, or with Z to confirm"
    return f"{text[:40]} counts as UTC, but the file's times have the offset {offset[1]}; {remedy}"


def _to_text(written: object) -> str:
    value = convert_time_value(written)
    if isinstance(value, float | np.floating):
        return np.format_float_positional(value, trim="-")
    return str(value).strip()


def _read_against_dates(text: str, scale: TimeScale) -> float:
    own = _read_in_format(text, scale.format)
    if not _PLAIN_NUMBER.fullmatch(text):
        iso = _read_iso(text)
        if own is None:
            return _read_date(text)
        if iso is None or iso == own:
            return own
        # The file may write the day before the month, as in 2024-31-01.
        if scale.holds(iso) and scale.holds(own):
            raise _build_ambiguity(text, _describe(iso), _describe(own))
        return min(iso, own, key=scale.measure_distance)
    if own is not None:
        return own
    calendar = _read_digits(text)
    number = float(text)
    # In data that begin before 1970, a small number such as 2020.5 is hardly meant as the first minutes of that year.
    is_stray = 0 < abs(number) < 1e6 and scale.first < -1e6
    unix = number if scale.holds(number, YEAR) and not is_stray else None
    if unix is None:
        if calendar is None:
            raise TimeError(f"{text} is no year, and no Unix time near the column's dates; {_FORMS}")
        return calendar
    if calendar is None:
        return unix
    if scale.holds(calendar) and scale.holds(unix):
        raise _build_ambiguity(text, _describe(calendar), f"the Unix time {_describe(unix)}")
    return min(calendar, unix, key=scale.measure_distance)


def _read_against_numbers(text: str, scale: TimeScale) -> float:
    unit_s = scale.unit_s or _guess_unix_unit(scale)
    origin = 0
    counts_days = scale.unit_s in (None, DAY)
    if counts_days and scale.first > _SPREADSHEET_DAY_OF_1970 and scale.last < _SPREADSHEET_DAY_OF_2100:
        unit_s = DAY
        origin = _SPREADSHEET_DAY_OF_1970
    if not _PLAIN_NUMBER.fullmatch(text):
        return origin + _read_date(text) / unit_s
    number = float(text)
    seconds = _read_digits(text) if len(text) <= 8 else None
    if seconds is None or scale.last * unit_s < _MIN_UNIX_S:
        return number
    calendar = origin + seconds / unit_s
    if scale.holds(number):
        if scale.holds(calendar):
            raise _build_ambiguity(text, _describe(seconds), f"the Unix time {_describe(number * unit_s)}")
        return number
    # Beside times of 2024, the number 2025 is far off, but the year is near. A distant year may be an open bound.
    has_dates = scale.first * unit_s >= _MIN_UNIX_S
    is_far_off = number < scale.first / 10
    if has_dates and (is_far_off or scale.holds(calendar, 30 * YEAR / unit_s)):
        return calendar
    return number


def _guess_unix_unit(scale: TimeScale) -> float:
    return next((unit_s for unit_s in _UNIX_UNITS_S if scale.last * unit_s < _MAX_UNIX_S), 1.0)


def _read_date(text: str) -> float:
    if (iso := _read_iso(text)) is not None:
        return iso
    cells = pa.chunked_array([[text]])
    values = (float(parse_dates(cells, format)[0]) for format in USUAL_TEXT_FORMATS if get_cycle(format) is None)
    readings = sorted(set(filter(isfinite, values)))
    if not readings:
        raise TimeError(f"{text[:40]!r} cannot be read as a time; {_FORMS}")
    if len(readings) > 1:
        raise _build_ambiguity(text, _describe(readings[0]), _describe(readings[1]))
    return readings[0]


def _read_iso(text: str) -> float | None:
    if re.match(r"\d{4}-\d\d?-\d", text) and (seconds := _read_in_format(text, "%Y-%m-%d")) is not None:
        return seconds
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _read_digits(text: str) -> float | None:
    """Read 2024, 202401 or 20240131."""
    if not text.isdigit() or len(text) not in _DIGIT_DATES or not "1000" <= text[:4] < "2200":
        return None
    return _read_in_format(text, _DIGIT_DATES[len(text)])


def _read_in_format(text: str, format: str) -> float | None:
    # The fallback of `parse_times` would read 202411 as 2024-1-1.
    if text.isdigit():
        seconds = float(parse_dates(pa.chunked_array([[text]]), format)[0])
        return seconds if isfinite(seconds) else None
    with suppress(TimeError):
        return float(parse_times(pa.array([text]), format).values[0])
    return None


def _describe(seconds: float) -> str:
    return str(np.datetime64(round(seconds), "s")).replace("T", " ").removesuffix(" 00:00:00")


def _build_ambiguity(text: str, one: str, other: str) -> TimeError:
    return TimeError(f"{text[:40]} may mean {one} or {other}; write the one that you mean, as in 31 Jan 2024 14:05")
