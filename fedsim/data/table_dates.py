"""Find the columns of dates that no key names, by which a table is split.

The parser is imported on demand, because a small table without dates loads faster than pyarrow does.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedsim.tabular.numbers import Vector, normalize_number_text
from fedsim.tabular.text_column import Ints

if TYPE_CHECKING:
    from fedsim.data.reading.table_file import TableColumn, TableFile

_TIME_TEXT = re.compile(r"\d+[-/. ]\w+[-/. ]\d|\d\d?:\d\d|\d{4}[-/]\d\d?\b|[A-Za-z]{3,9}\.?[-/ ]\d")
_CLOCK_TEXT = re.compile(r"\s*\d\d?:\d\d")
_PEEKED_ROWS = 15
_SAMPLE_ROWS = 200
_MIN_SHARE_OF_DATES = 0.9
"""A column with more gaps or other texts, such as a date of death, does not say when each row was recorded."""


def looks_like_times(column: TableColumn) -> bool:
    """Return whether the first text of a column is written like a date or a time."""
    return bool(_TIME_TEXT.match(column.cells.take([int(column.is_text.argmax())])[0].strip()))


def find_dates(file: TableFile, candidates: Sequence[int]) -> tuple[tuple[str, ...], ...]:
    """Return the values that `time` could have: each column of dates, or else of times of day. Numbers never count.

    The only date goes with the only time of day, unless it has one itself.
    """
    dates: dict[str, Vector] = {}
    clocks: list[str] = []
    for index in candidates:
        cells = file.peek(index, _spread_rows(file, _PEEKED_ROWS))
        if 2 * sum(bool(_TIME_TEXT.match(cell.strip())) for cell in cells) <= len(cells):
            continue
        import pyarrow

        from fedsim.tabular.times import list_readings

        sample = file.peek(index, _spread_rows(file, _SAMPLE_ROWS))
        # Numbers such as 1.234.567 are written like dates.
        texts = [cell if normalize_number_text(cell, "comma") is None else "" for cell in sample]
        times = max((one[np.isfinite(one)] for one in list_readings(pyarrow.array(texts))), key=len)
        if len(times) < _MIN_SHARE_OF_DATES * len(sample) or not np.ptp(times):
            continue
        if 2 * sum(bool(_CLOCK_TEXT.match(cell)) for cell in sample) > len(sample):
            clocks.append(file.names[index])
        else:
            dates[file.names[index]] = times
    if len(dates) == len(clocks) == 1 and not any((times % 86400).any() for times in dates.values()):
        return ((*dates, *clocks),)
    return tuple((name,) for name in dates or clocks)


def _spread_rows(file: TableFile, count: int) -> list[int]:
    return [int(row) for row in np.linspace(0, file.num_rows - 1, min(count, file.num_rows))]


def count_steps(column: TableColumn, recordings: Ints) -> tuple[int, int]:
    """Return how often a column of dates rises and falls within the recordings, in the reading that falls least."""
    from fedsim.tabular.times import list_readings

    seconds = column.cells.to_seconds()
    readings = list_readings(column.cells.to_arrow()) if seconds is None else [seconds]
    order = np.argsort(recordings, kind="stable")
    counts = []
    for times in readings:
        steps = np.diff(times[order])[np.diff(recordings[order]) == 0]
        counts.append((np.isnan(times).sum(), int((steps < 0).sum()), int((steps > 0).sum())))
    _, falls, rises = min(counts)
    return rises, falls
