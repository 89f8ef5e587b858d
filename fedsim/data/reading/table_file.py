"""Open the file of a data table and return its columns. Parquet has typed columns; all other formats hold text."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.config.saved_scenarios import get_behaviors
from fedsim.data.reading.dataframes import UNNAMED_COLUMN_PREFIX, convert_decimals_to_floats, is_numeric_column
from fedsim.tabular.cells import TableCells, find_matching_columns, read_cells
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.header import normalize_column_name, strip_and_normalize_unicode
from fedsim.tabular.json_rows import format_text_cell
from fedsim.tabular.numbers import DecimalMark, Mask, NumberParser, Vector, normalize_number_text
from fedsim.tabular.text_column import TextColumn

if TYPE_CHECKING:
    import pandas as pd

_BOOLEANS = {"false": 0.0, "true": 1.0}


@dataclass(frozen=True)
class TableColumn:
    """One column of a table file, both as numbers and as the original text.

    Attributes
    ----------
    values : the numbers, with 0 and 1 for false and true; NaN where a cell is missing or is text.
    is_text : a mask of the cells that are neither a number nor a missing value.
    cells : the cells as they were written.
    decimal_mark : the decimal mark in `cells`.
    """

    name: str
    values: Vector
    is_text: Mask
    cells: TextColumn
    decimal_mark: DecimalMark = "point"

    def concatenate(self, other: TableColumn) -> TableColumn:
        """Return these rows, followed by those of `other`."""
        values = np.concatenate([self.values, other.values])
        is_text = np.concatenate([self.is_text, other.is_text])
        return TableColumn(self.name, values, is_text, self.cells.concatenate(other.cells), self.decimal_mark)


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
    has_final_semicolons: bool = False

    def describe_row(self, row: int) -> str:
        """Return the file and the line (or row number) of a table row, for an error message."""
        return f"row {row} of {self.path}" if self.lines is None else f"line {self.lines[row]} of {self.path}"


def is_parquet(path: Path) -> bool:
    """Return whether the file name ends in .parquet or .pq."""
    return path.suffix.lower() in (".parquet", ".pq")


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
    cells = read_cells(path, [label], dialect, row_names=True, units=get_behaviors().skips_rows_of_units)
    if find_matching_columns(cells.names, label):  # Otherwise the missing label is the better explanation.
        for row, count in cells.irregular.items():
            if count > len(cells.names):
                message = f"has {count} cells, but there are {len(cells.names)} columns; quote cells with a delimiter"
                raise ReadError(path, message, int(cells.lines[row]))
    has_semicolons = not dialect.text_columns and _has_final_semicolons(cells)
    if has_semicolons and get_behaviors().strips_final_semicolons:
        _strip_final_semicolons(cells, [label, client, *features])
    names = tuple(name or f"{UNNAMED_COLUMN_PREFIX}{index}" for index, name in enumerate(cells.names))
    parser = NumberParser(cells, decimal, find_matching_columns(names, client) if client else ())
    column = partial(_parse_text_column, cells, parser, names)
    warnings: list[tuple[str | None, str]] = [(None, f"{path}: {cells.skipped}")] if cells.skipped else []
    if cells.quote_warning:
        advice = "set `data.quoting: true` if quotes enclose cells, or `false` if they are part of the text"
        warnings.append(("quoting", f"{path}: {cells.quote_warning}; {advice}"))
    count = len(cells.lines)
    return TableFile(
        path, names, count, column, cells.get_column, cells.lines, tuple(warnings), cells.header_hint, has_semicolons
    )


def _has_final_semicolons(cells: TableCells) -> bool:
    """Return whether the lines end in a number and a semicolon, as those of some sensor logs do."""
    if cells.delimiter in (None, ";") or not len(cells.lines):
        return False
    first = cells.columns[-1].take([0])[0].strip()
    return first.endswith(";") and normalize_number_text(first[:-1], "point") is not None


def _strip_final_semicolons(cells: TableCells, named: Sequence[str | None]) -> None:
    *others, last = cells.columns
    cells.columns = [*others, TextColumn(lambda: [cell.rstrip().removesuffix(";") for cell in last.tolist()])]
    if cells.names[-1] not in named:
        cells.names = (*cells.names[:-1], cells.names[-1].removesuffix(";"))


def _parse_text_column(cells: TableCells, parser: NumberParser, names: Sequence[str], index: int) -> TableColumn:
    numbers = parser.parse(index)
    written = cells.columns[index]
    values = numbers.values
    is_text = numbers.is_text
    if (
        is_text.any()
        and np.isnan(values).all()
        and written.take([int(is_text.argmax())])[0].strip().lower() in _BOOLEANS
    ):
        texts, codes = written.factorize()
        booleans = np.array([_BOOLEANS.get(text.strip().lower(), np.nan) for text in texts])[codes]
        if not np.isnan(booleans[is_text]).any():
            values = booleans
            is_text = np.zeros_like(is_text)
    return TableColumn(names[index], values, is_text, written, numbers.decimal_mark)


def _open_parquet(path: Path, wanted: Sequence[str]) -> TableFile:
    import pandas as pd
    import pyarrow
    from pyarrow import parquet

    try:
        frame = pd.read_parquet(path).rename(columns=str)
    except (OSError, ValueError, pyarrow.ArrowException) as error:
        raise ReadError(path, f"cannot be read as Parquet: {error}") from error
    frame = _move_index_to_columns(frame, wanted)
    file = open_frame(frame, (), path)

    def texts(index: int) -> list[str]:
        # pandas turns lists into arrays, and whole numbers with gaps into floats.
        stored = parquet.ParquetFile(path).read([frame.columns[index]])
        if not get_behaviors().keeps_typed_cells or stored.num_columns != 1:  # A range index is not stored as a column.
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
