"""Read times as earlier releases did, so that their stored runs keep the order and the split of their rows."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from fedsim.data.reading.table_file import TableColumn
from fedsim.tabular.numbers import Vector

_CLOCKS = ("%H:%M:%S", "%H:%M", "%H:%M:%S.%f", "%I:%M:%S %p", "%I:%M %p", "%H:%M:%S%z")
_DATES = {
    r"\d\d?/\d\d?/": ("%d/%m/%Y", "%m/%d/%Y"),
    r"\d\d?-\d\d?-": ("%d-%m-%Y", "%m-%d-%Y"),
    r"\d\d?\.\d\d?\.": ("%d.%m.%Y",),
    r"\d\d?-[A-Za-z]+-": ("%d-%b-%Y",),
    r"\d\d? [A-Za-z]+ \d": ("%d %b %Y", "%d %B %Y"),
    r"[A-Za-z]+ \d\d?, \d": ("%b %d, %Y", "%B %d, %Y"),
    r"\d{4}[-/.]\d\d?[-/.]\d\d? .*[AaPp][Mm]": ("%Y-%m-%d", "%Y/%m/%d"),
}
"""The possible formats of a date, by how it begins. Any other date must follow ISO 8601."""
_CLOCK_ONLY = r"\d\d?:\d\d"
_TIME_TEXT = re.compile("|".join([*_DATES, _CLOCK_ONLY, r"\d{4}[-/]\d\d?\b"]))
_DIGIT_DATES = {6: "%Y%m", 8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}


def read_times_as_in_0_8(column: TableColumn, format: str | None) -> Vector | None:
    """Return dates in seconds and numbers as they are, or None if that release could not read them."""
    if format is not None:
        readings = [_parse(column.cells.tolist(), [format])]
    elif np.isfinite(column.values).sum() >= column.is_text.sum():
        readings = [_read_numbers(column)]
    else:
        readings = list(_list_readings(column.cells.tolist()).values())
    return next((times for times in readings if np.isfinite(times).all()), None)


def _read_numbers(column: TableColumn) -> Vector:
    first = f"{column.values[0]:.0f}"
    # As a number, 20240131 would be far from 20240201.
    if len(first) in _DIGIT_DATES and first[:2] in ("19", "20"):
        dates = _parse(column.cells.tolist(), [_DIGIT_DATES[len(first)]])
        if np.isfinite(dates).all():
            return dates
    return column.values


def _list_readings(cells: Sequence[str]) -> dict[str, Vector]:
    """Parse a column in each format that its first time allows. One format serves all rows."""
    first = next((cell.strip() for cell in cells if _TIME_TEXT.match(cell.strip())), "")
    # Python's logging writes a comma before the milliseconds.
    if re.search(r":\d\d,\d", first):
        cells = [re.sub(r"(?<=:\d\d),", ".", cell) for cell in cells]
    if re.match(_CLOCK_ONLY, first):
        return {"": _parse(cells, _CLOCKS)}
    formats = next((formats for pattern, formats in _DATES.items() if re.match(pattern, first)), ("ISO8601",))
    year = "%Y" if re.search(r"\d{4}", first.partition(":")[0]) else "%y"
    return {format: _parse(cells, [format]) for format in (format.replace("%Y", year) for format in formats)}


def _parse(cells: Sequence[str], formats: Sequence[str]) -> Vector:
    """Return the seconds since 1970, or NaN where no format fits. A time of day may follow a date."""
    import pandas as pd

    if formats[0] != "ISO8601" and not re.search("%[HIMSfpzXc]", formats[0]):
        formats = [*(f"{formats[0]} {clock}" for clock in _CLOCKS), formats[0]]
    # pandas would read "now" and "today".
    texts = np.array(["" if cell.strip().isalpha() else cell.strip().replace(" UTC", "Z") for cell in cells], object)
    seconds = np.full(len(texts), np.nan)
    for format in formats:
        unread = np.flatnonzero(np.isnan(seconds))
        moments = pd.to_datetime(texts[unread], format=format, errors="coerce", utc=True)
        seconds[unread] = (moments - pd.Timestamp("1970-01-01", tz="UTC")) / pd.Timedelta(seconds=1)
    return seconds


def read_written_time_as_in_0_10(written: float | str, file_format: str) -> float:
    """Read `test_after` as an ISO date, in the file's format, or as a number. Numbers count as Unix seconds."""
    import pyarrow as pa

    from fedsim.tabular.times import NUMBER, TimeError, parse_times

    text = written.strip() if isinstance(written, str) else np.format_float_positional(written, trim="-")
    formats = [file_format, NUMBER]
    if re.match(r"\d{4}-\d\d?-\d", text):
        formats.insert(0, "%Y-%m-%d")
    for format in formats:
        with suppress(TimeError):
            return float(parse_times(pa.array([text]), format).values[0])
    raise TimeError(f"{text[:40]!r} cannot be read as a time; write it as in the file, or like 2024-01-31 14:05")
