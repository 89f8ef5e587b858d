"""Open the file of a data table and return its columns. Parquet has typed columns; all other formats hold text."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.tabular.cells import find_matching_columns, read_cells, select_columns
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.header import normalize_column_name, strip_and_normalize_unicode
from fedsim.tabular.json_rows import format_text_cell
from fedsim.tabular.numbers import DecimalMark, NumberParser
from fedsim.tabular.parquet import is_parquet, read_frame
from fedsim.tabular.table_column import TableColumn as TableColumn
from fedsim.tabular.table_column import has_final_semicolons, parse_text_column, strip_final_semicolons

if TYPE_CHECKING:
    import pandas as pd

UNNAMED_COLUMN_PREFIX = "Unnamed: "
"""The prefix that pandas gives to a column without a name, which is usually an index saved by `to_csv`."""


@dataclass(frozen=True)
class TableFile:
    """An open table file, whose columns are parsed on demand.

    Attributes
    ----------
    names : the column names. As in pandas, the unnamed column k is called "Unnamed: k".
    cells : a function that returns the raw text of a column's cells, given the column's index.
    peek : returns some rows of a column without parsing it, or nothing if its type is that of numbers.
    lines : the line number of each row; None for Parquet and frames.
    warnings : pairs of a key under `data` and a warning about how the file was read. The key None is the file's.
    header_hint : advice to add to an error about a missing column.
    dated_index : the name of a Parquet file's index if that holds dates, or an empty text if it has no name.
    """

    path: Path
    names: tuple[str, ...]
    num_rows: int
    column: Callable[[int], TableColumn]
    cells: Callable[[int], list[str]]
    peek: Callable[[int, Sequence[int]], list[str]]
    lines: Any = None
    warnings: tuple[tuple[str | None, str], ...] = ()
    header_hint: str = ""
    dated_index: str | None = None

    def describe_row(self, row: int) -> str:
        """Return the file and the line (or row number) of a table row, for an error message."""
        return f"row {row} of {self.path}" if self.lines is None else f"line {self.lines[row]} of {self.path}"


def open_table(
    path: Path,
    label: str,
    client: str | None,
    features: Sequence[str],
    dialect: TableFormatOptions,
    decimal: DecimalMark | None,
) -> TableFile:
    """Open a table file in any supported format. The given column names help to find the header row.

    Raises
    ------
    ReadError : the file cannot be read, or a row has more cells than the header.
    """
    if is_parquet(path):
        return _open_parquet(path, [label, *features, *([client] if client else [])])
    cells = read_cells(path, [label], dialect, row_names=True, units=True)
    if select_columns(cells.names, label):  # Otherwise the missing label is the better explanation.
        for row, count in cells.irregular.items():
            if count > len(cells.names):
                message = f"has {count} cells, but there are {len(cells.names)} columns; quote cells with a delimiter"
                raise ReadError(path, message, int(cells.lines[row]))
    if not dialect.text_columns and has_final_semicolons(cells):
        strip_final_semicolons(cells, [label, client, *features])
    names = tuple(name or f"{UNNAMED_COLUMN_PREFIX}{index}" for index, name in enumerate(cells.names))
    parser = NumberParser(cells, decimal, find_matching_columns(names, client) if client else ())
    column = partial(parse_text_column, cells, parser, names)
    warnings: list[tuple[str | None, str]] = [(None, f"{path}: {cells.skipped}")] if cells.skipped else []
    if cells.quote_warning:
        advice = "set `data.quoting: true` if quotes enclose cells, or `false` if they are part of the text"
        warnings.append(("quoting", f"{path}: {cells.quote_warning}; {advice}"))

    def peek(index: int, rows: Sequence[int]) -> list[str]:
        return cells.columns[index].take(rows)

    count = len(cells.lines)
    return TableFile(
        path, names, count, column, cells.get_column, peek, cells.lines, tuple(warnings), cells.header_hint
    )


def _open_parquet(path: Path, wanted: Sequence[str]) -> TableFile:
    import pyarrow
    from pyarrow import parquet

    frame = _move_index_to_columns(read_frame(path), wanted)
    file = open_frame(frame, (), path)

    def texts(index: int) -> list[str]:
        # pandas turns lists into arrays, and whole numbers with gaps into floats.
        stored = parquet.ParquetFile(path).read([frame.columns[index]])
        if stored.num_columns != 1:  # A range index is not stored as a column.
            return file.cells(index)
        values = stored.column(0)
        is_float = pyarrow.types.is_floating(values.type)  # A float32 would gain digits as a Python float.
        cells = values.to_numpy() if is_float else values.to_pylist()
        return ["" if is_float and np.isnan(cell) else format_text_cell(cell) for cell in cells]

    return replace(file, cells=texts, dated_index=_find_dated_index(frame))


def _find_dated_index(frame: pd.DataFrame) -> str | None:
    for level, name in enumerate(frame.index.names):
        if frame.index.get_level_values(level).inferred_type in ("datetime64", "datetime", "date", "period"):
            return "" if name is None else str(name)
    return None


def open_frame(
    frame: pd.DataFrame,
    wanted: Sequence[str],
    path: Path,
    decimal: DecimalMark | None = None,
    *,
    parses_text: bool = False,
) -> TableFile:
    """Return a frame as a table that messages call `path`. The `wanted` columns may be part of its index."""
    from fedsim.tabular.frame_columns import SeriesColumn, convert_series, holds_numbers, parse_series

    frame = _move_index_to_columns(frame.rename(columns=str), wanted)
    names = tuple(map(strip_and_normalize_unicode, frame.columns))

    def column(index: int) -> TableColumn:
        if parses_text:
            return parse_series(names[index], frame.iloc[:, index], path, decimal)
        return convert_series(names[index], frame.iloc[:, index])

    def cells(index: int) -> list[str]:
        series = frame.iloc[:, index]
        if series.dtype == object:  # A cell may be a list of chat messages.
            series = series.map(format_text_cell, na_action="ignore")
        return SeriesColumn(series).tolist()

    def peek(index: int, rows: Sequence[int]) -> list[str]:
        return [] if holds_numbers(frame.iloc[:, index]) else SeriesColumn(frame.iloc[:, index]).take(rows)

    return TableFile(path, names, len(frame), column, cells, peek)


def _move_index_to_columns(frame: pd.DataFrame, wanted: Sequence[str]) -> pd.DataFrame:
    keys = set(map(normalize_column_name, wanted))
    in_index = [name for name in frame.index.names if isinstance(name, str) and normalize_column_name(name) in keys]
    in_index = [name for name in in_index if name not in frame.columns]
    return frame.reset_index(in_index) if in_index else frame
