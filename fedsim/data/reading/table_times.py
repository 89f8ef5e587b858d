"""Read a data table's times from one or several columns.

The parser is imported on demand, because a small table without times loads faster than pyarrow does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from fedsim.data.reading.table_file import TableColumn
from fedsim.tabular.text_column import Ints
from fedsim.tabular.time_parts import join_time_columns

if TYPE_CHECKING:
    from fedsim.tabular.times import Times

_FORMAT_KEY = "data.time_format"
_KEEP_ORDER = "replace `data.time` with `data.split_by: time` if the earliest row comes first"
_MAX_SHARE_OF_FALLS = 0.35
"""Weekly dates such as 27.06 fall in a quarter of their steps as numbers, and shuffled rows in half."""


def read_times(
    columns: Sequence[TableColumn], format: str | None, recordings: Ints, describe_row: Callable[[int], str]
) -> Times:
    """Return dates in seconds or numbers as they are, and perhaps a warning. Raise TimeError if they are unreadable."""
    from fedsim.tabular.times import CycleError, TimeError, Times, find_jump_back, parse_times

    first, *others = columns
    if not others and format is None and (seconds := first.cells.to_seconds()) is not None:
        return Times(seconds, "%Y-%m-%d")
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
