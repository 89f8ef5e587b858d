"""Open the file of a data table and return its columns. Parquet has typed columns; all other formats hold text."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.data.reading.dataframes import UNNAMED_COLUMN_PREFIX, convert_decimals_to_floats, is_numeric_column
from fedsim.tabular.cells import find_matching_columns, read_cells, select_columns
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.header import normalize_column_name, strip_and_normalize_unicode
from fedsim.tabular.json_rows import format_text_cell
from fedsim.tabular.numbers import DecimalMark, NumberParser
from fedsim.tabular.parquet import is_parquet, read_frame
from fedsim.tabular.table_column import TableColumn as TableColumn
from fedsim.tabular.table_column import has_final_semicolons, parse_text_column, strip_final_semicolons
from fedsim.tabular.text_column import TextColumn

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True)
class TableFile:
    """An open table file, whose columns are parsed on demand.

    Attributes
    ----------
    names : the column names. As in pandas, the unnamed column k is called "Unnamed: k".
    cells : a function that returns the raw text of a column's cells, given the column's index.
    lines : the line number of each row; None for Parquet.
    warnings : pairs of a key under `data` and a warning about how the file was read. The key None is the file's.
    header_hint : advice to add to an error about a missing column.
    """

    path: Path
    names: tuple[str, ...]
    num_rows: int
    column: Callable[[int], TableColumn]
    cells: Callable[[int], list[str]]
    lines: Any = None
    warnings: tuple[tuple[str | None, str], ...] = ()
    header_hint: str = ""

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
    count = len(cells.lines)
    return TableFile(path, names, count, column, cells.get_column, cells.lines, tuple(warnings), cells.header_hint)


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

    return replace(file, cells=texts)


def open_frame(frame: pd.DataFrame, wanted: Sequence[str], path: Path) -> TableFile:
    """Return a frame as a table that messages call `path`. The `wanted` columns may be part of its index."""
    frame = _move_index_to_columns(frame.rename(columns=str), wanted)
    names = tuple(map(strip_and_normalize_unicode, frame.columns))

    def column(index: int) -> TableColumn:
        converted = convert_decimals_to_floats(frame.iloc[:, [index]].infer_objects())
        return _convert_parquet_column(names[index], converted.iloc[:, 0])

    return TableFile(path, names, len(frame), column, lambda index: column(index).cells.tolist())


def _move_index_to_columns(frame: pd.DataFrame, wanted: Sequence[str]) -> pd.DataFrame:
    keys = set(map(normalize_column_name, wanted))
    in_index = [name for name in frame.index.names if isinstance(name, str) and normalize_column_name(name) in keys]
    in_index = [name for name in in_index if name not in frame.columns]
    return frame.reset_index(in_index) if in_index else frame


def _convert_parquet_column(name: str, series: pd.Series[Any]) -> TableColumn:
    from pandas.api.types import infer_dtype

    if infer_dtype(series) == "boolean":  # Booleans with missing values arrive as objects.
        series = series.astype("boolean")
    present = series.notna().to_numpy()

    @TextColumn
    def cells() -> list[str]:
        return [str(value) if is_present else "" for value, is_present in zip(series.tolist(), present, strict=True)]

    if is_numeric_column(series):
        return TableColumn(name, series.to_numpy(np.float64, na_value=np.nan), np.zeros(len(series), bool), cells)
    return TableColumn(name, np.full(len(series), np.nan), present, cells)
