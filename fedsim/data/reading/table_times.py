"""Read a data table's times from one or several columns, and notice a column of times that is not declared.

The parser is imported on demand, because a small table without times loads faster than pyarrow does.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.data.reading.table_file import TableColumn, TableFile, open_frame
from fedsim.tabular.errors import ReadError
from fedsim.tabular.numbers import Vector
from fedsim.tabular.text_column import Ints
from fedsim.tabular.time_parts import join_time_columns

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.data.reading.dataframes import ColumnNames
    from fedsim.tabular.times import Times

_TIME_NAME = re.compile(
    r"(?i:(^|[\s_.-])(timestamp|datetime|date|time|ts|unix|unixtime)($|[\s_.(-]))|[a-z](Time|Timestamp|Date|At|_at)$|^t$"
)
_TIME_TEXT = re.compile(r"\d+[-/. ]\w+[-/. ]\d|\d\d?:\d\d|\d{4}[-/]\d\d?\b|[A-Za-z]+ \d\d?, \d")
_DATE_PARTS = "year", "month", "day", "hour", "minute", "second"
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
    from fedsim.tabular.times import CycleError, TimeError, find_jump_back, parse_times

    first, *others = columns
    cells, known = join_time_columns(columns, format) if others else (first.cells.to_arrow(), format)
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


def looks_like_times(column: TableColumn) -> bool:
    """Return whether the first text of a column is written like a date or a time."""
    return bool(_TIME_TEXT.match(column.cells.take([int(column.is_text.argmax())])[0].strip()))


def find_time_column_of_frame(
    frame: pd.DataFrame, columns: ColumnNames, numbers: set[str], clients: Ints | None
) -> tuple[str, bool] | None:
    """Search a frame's columns and its index as `find_time_column` searches a file."""
    import pandas as pd

    head = frame.head(_SAMPLE_ROWS)
    if isinstance(head.index, pd.DatetimeIndex | pd.PeriodIndex):
        head = head.assign(**{str(head.index.name or "index"): head.index})
    candidates = [index for index, name in enumerate(head.columns) if name not in (columns.label, columns.client)]
    if len(head) == 0:
        return None
    owners = None if clients is None else np.unique(clients[: len(head)], return_inverse=True)[1]
    return find_time_column(open_frame(head, (), Path("the frame")), candidates, numbers, owners)


def find_time_column(
    file: TableFile, candidates: Sequence[int], numbers: set[str], clients: Vector | Ints | None
) -> tuple[str, bool] | None:
    """Return the name of a column of timestamps by which each client's rows are sorted, and whether they rise.

    The columns in `numbers` are known to hold no dates, and count only if their name suggests a time.
    """
    count = min(file.num_rows, _SAMPLE_ROWS)
    owners = np.zeros(count) if clients is None else clients[:count]
    order = np.argsort(owners, kind="stable")
    for name, times in _list_possible_times(file, candidates, numbers, count):
        steps = np.diff(np.where(np.isinf(times), np.nan, times)[order])[np.diff(owners[order]) == 0]
        rises = int((steps > 0).sum())
        falls = int((steps < 0).sum())
        # Recordings that follow each other set the time back now and then.
        if max(rises, falls) >= 10 * max(1, min(rises, falls)):
            return name, rises > falls
    return None


def _list_possible_times(
    file: TableFile, candidates: Sequence[int], numbers: set[str], count: int
) -> Iterator[tuple[str, Vector]]:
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
            yield from ((column.name, times) for times in readings)
    by_name = {file.names[index].lower(): index for index in candidates}
    if by_name.keys() >= {*_DATE_PARTS[:3]}:
        with suppress(ReadError):
            parts = [file.column(by_name[name]) for name in _DATE_PARTS if name in by_name]
            # Only the order counts, and every part but the year is below 100.
            times = reduce(lambda earlier, part: 100 * earlier + part, (part.values[:count] for part in parts))
            yield f"[{', '.join(part.name for part in parts)}]", times
