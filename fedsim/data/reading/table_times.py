"""Read a data table's times from one or several columns, and notice a column of times that is not declared.

The parser is imported on demand, because a small table without times loads faster than pyarrow does.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.config.saved_scenarios import get_behaviors
from fedsim.data.reading.legacy_times import read_times_as_in_0_8
from fedsim.data.reading.table_file import TableColumn, TableFile
from fedsim.tabular.errors import ReadError
from fedsim.tabular.numbers import Vector
from fedsim.tabular.text_column import Ints

if TYPE_CHECKING:
    from fedsim.tabular.times import Times

_TIME_NAME = re.compile(r"(?i)(^|[\s_.-])(timestamp|datetime|date|time|ts)($|[\s_.(-])")
_TIME_TEXT = re.compile(r"\d+[-/. ]\w+[-/. ]\d|\d\d?:\d\d|\d{4}[-/]\d\d?\b|[A-Za-z]+ \d\d?, \d")
_PARTS = {
    "%Y": "year|yr|yyyy|yy",
    "%m": "month|mon|mo",
    "%d": "day|dy|dd",
    "%j": "doy|dayofyear",
    "%H": "hour|hr|hh",
    "%M": "minute|min",
    "%S": "second|sec|ss",
}
"""The names of columns that hold one part of a time."""
_FORMAT_KEY = "data.time_format"
_KEEP_ORDER = "replace `data.time` with `data.split_by: time` if the earliest row comes first"
_MAX_SHARE_OF_FALLS = 0.35
"""Weekly dates such as 27.06 fall in a quarter of their steps as numbers, and shuffled rows in half."""
_SAMPLE_ROWS = 5000
_SAMPLE_COLUMNS = 20


def read_times(
    columns: Sequence[TableColumn], format: str | None, recordings: Ints, describe_row: Callable[[int], str]
) -> Times:
    """Return dates in seconds or numbers as they are, and perhaps a warning. Raise TimeError if they are unreadable."""
    from fedsim.tabular.times import CycleError, TimeError, Times, find_jump_back, parse_times

    first, *others = columns
    is_legacy = not others and not get_behaviors().checks_order_of_times
    if is_legacy and (values := read_times_as_in_0_8(first, format)) is not None:
        return Times(values, format or "")
    cells, known = _join_columns(columns, format) if others else (first.cells.to_arrow(), format)
    numbers = None if others or first.is_text.all() else first.values
    try:
        times = parse_times(
            cells, known, key=_FORMAT_KEY, describe_row=describe_row, owners=recordings, numbers=numbers
        )
    except CycleError as error:
        raise TimeError(f"{error}; `data.time` may list several columns, or {_KEEP_ORDER}") from None
    # Times without a year may start again, as 235959, a day of the year or a clock of twelve hours do.
    is_unchecked = format is None and times.warning is None and "%y" not in times.format.lower()
    half = float(np.ptp(times.values)) / 2
    if is_unchecked and (row := find_jump_back(times.values, recordings, half, _MAX_SHARE_OF_FALLS)) is not None:
        problem = f"the times jump back at {quote_time(columns, row)} in {describe_row(row)}, so sorting moves rows"
        advice = f"confirm this with `{_FORMAT_KEY}: {times.format!r}`, give the right format there, or {_KEEP_ORDER}"
        return replace(times, warning=f"{problem}; {advice}")
    return times


def quote_time(columns: Sequence[TableColumn], row: int) -> str:
    """Return a row's time as it is written, for a message."""
    return repr(" ".join(column.cells.take([row])[0].strip() for column in columns))


def _join_columns(columns: Sequence[TableColumn], format: str | None) -> tuple[Any, str | None]:
    """Join each row's cells with spaces. Without a format, names such as `year` and `month` give one."""
    import pyarrow.compute as pc

    codes = [_name_part(column.name) for column in columns]
    if format is None and all(codes):
        columns = sorted(columns, key=lambda column: [*_PARTS].index(_name_part(column.name)))
        codes.sort(key=[*_PARTS].index)
    parts = []
    for column in columns:
        cells = pc.utf8_trim_whitespace(column.cells.to_arrow())
        # Typed files add midnight to a date, and may hold a year as 2024.0.
        parts.append(pc.replace_substring_regex(cells, r"^(\d+)[.,]0$|^(\S+)[ T]00:00:00$", r"\1\2"))
    if format is None:
        # As a number, the time of day 0030 has lost its zeros.
        if codes[-1] in ("", "%H") and (largest := np.fmax.reduce(columns[-1].values)) >= 100:
            padded = pc.utf8_lpad(parts[-1], 4 if largest <= 2400 else 6, "0")
            parts[-1] = pc.if_else(pc.equal(parts[-1], ""), "", padded)
        format = _build_format(columns, codes)
    # A date without its hour must not be read as midnight.
    parts = [pc.if_else(pc.equal(part, ""), "?", part) for part in parts]
    return pc.binary_join_element_wise(*parts, " "), format


def _name_part(name: str) -> str:
    letters = re.sub(r"[\W_]", "", name.lower())
    return next((code for code, names in _PARTS.items() if re.fullmatch(names, letters)), "")


def _build_format(columns: Sequence[TableColumn], codes: Sequence[str]) -> str | None:
    """Return the format of the first columns if they are the parts of a date. Any time of day may follow it."""
    date = []
    for column, code in zip(columns, codes, strict=True):
        is_text = column.is_text.mean() > 0.5
        if code not in ("%Y", "%m", "%d", "%j") or (is_text and code != "%m"):
            break
        if code == "%Y" and np.fmax.reduce(column.values) < 100:
            code = "%y"
        elif code == "%d" and "%m" not in codes:
            code = "%j"
        date.append("%b" if is_text else code)
    if codes[0] == "%H" and all(codes):
        return " ".join(codes)
    has_day = "%j" in date or ("%d" in date and len(date) > 2) or (all(codes) and "%d" in date)
    # In [day, mm, year] or [day, hour], the names do not tell the whole date.
    return " ".join(date) if len(date) > 1 and (has_day or len(date) == len(codes)) else None


def find_time_column(
    file: TableFile, candidates: Sequence[int], numbers: set[str], clients: Vector | Ints | None
) -> tuple[str, bool] | None:
    """Return the name of a column of timestamps by which each client's rows are sorted, and whether they rise.

    The columns in `numbers` are known to hold no dates, and count only if their name suggests a time.
    """
    count = min(file.num_rows, _SAMPLE_ROWS)
    owners = np.zeros(count) if clients is None else clients[:count]
    order = np.argsort(owners, kind="stable")
    named = [index for index in candidates if _TIME_NAME.search(file.names[index])]
    others = [index for index in candidates if file.names[index] not in numbers]
    for index in dict.fromkeys([*named, *others[:_SAMPLE_COLUMNS]]):
        # The column may be one that the scenario does not use.
        with suppress(ReadError):
            column = file.column(index)
            readings = [column.values[:count]] if index in named else []
            if column.is_text[0] and _TIME_TEXT.match(column.cells.take([0])[0].strip()):
                from fedsim.tabular.times import list_readings

                readings = list_readings(column.cells.head(count).to_arrow())
            for times in readings:
                steps = np.diff(np.where(np.isinf(times), np.nan, times)[order])[np.diff(owners[order]) == 0]
                rises = int((steps > 0).sum())
                falls = int((steps < 0).sum())
                # Recordings that follow each other set the time back now and then.
                if max(rises, falls) >= 10 * max(1, min(rises, falls)):
                    return column.name, rises > falls
    return None
