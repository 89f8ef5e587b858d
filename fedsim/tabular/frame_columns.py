"""Read the typed columns of a pandas frame as the columns of a table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from fedsim.tabular.cells import TableCells
from fedsim.tabular.errors import ReadError
from fedsim.tabular.numbers import DecimalMark, NumberParser, Vector
from fedsim.tabular.table_column import TableColumn, parse_text_column
from fedsim.tabular.text_column import Ints, TextColumn

_SAMPLE_CELLS = 100


class SeriesColumn(TextColumn):
    """The values of a series as text. Only those that are asked for are formatted."""

    def __init__(self, series: pd.Series[Any]) -> None:
        super().__init__(partial(_format_values, series))
        self._series = series
        self._factorized: tuple[list[str], Ints] | None = None

    def take(self, rows: Sequence[int]) -> list[str]:
        return _format_values(self._series.iloc[list(rows)])

    def head(self, count: int) -> SeriesColumn:
        return SeriesColumn(self._series.iloc[:count])

    def concatenate(self, other: TextColumn) -> TextColumn:
        if isinstance(other, SeriesColumn) and other._series.dtype == self._series.dtype:
            return SeriesColumn(pd.concat([self._series, other._series], ignore_index=True))
        return super().concatenate(other)

    def contains(self, pattern: str) -> bool:
        parts = self.head(_SAMPLE_CELLS).tolist, lambda: self.factorize()[0]
        return any(TextColumn(read).contains(pattern) for read in parts)

    def factorize(self) -> tuple[list[str], Ints]:
        if self._factorized is None:
            series = self._series
            # Lists have no hash, and 1 equals True.
            if series.dtype == object:
                series = series.map(str, na_action="ignore")
            codes, distinct = pd.factorize(series, use_na_sentinel=False)
            self._factorized = _format_values(pd.Series(distinct)), codes.astype(np.int64, copy=False)
        return self._factorized

    def to_seconds(self) -> Vector | None:
        if self._series.dtype.kind != "M" or self._series.hasnans:
            return None
        elapsed = self._series - pd.Timestamp(0, unit="s", tz=self._series.dt.tz)
        return np.asarray(elapsed.dt.total_seconds(), np.float64)


def _format_values(series: pd.Series[Any]) -> list[str]:
    present = series.notna().to_numpy()
    return [str(value) if is_present else "" for value, is_present in zip(series.tolist(), present, strict=True)]


def holds_numbers(series: pd.Series[Any]) -> bool:
    """Return whether the type of a series is that of real numbers or booleans."""
    return bool(pd.api.types.is_numeric_dtype(series.dtype)) and series.dtype.kind != "c"


def convert_series(name: str, series: pd.Series[Any]) -> TableColumn:
    """Return a column whose type decides whether it holds numbers or text."""
    series = series.infer_objects()
    if series.dtype == object and series.notna().any():
        if all(cell is None or isinstance(cell, Decimal) for cell in series):
            series = series.astype(float)
        # Booleans with missing values arrive as objects.
        elif pd.api.types.infer_dtype(series) == "boolean":
            series = series.astype("boolean")
    cells = SeriesColumn(series)
    if holds_numbers(series):
        values = np.asarray(series.to_numpy(np.float64, na_value=np.nan), np.float64)
        return TableColumn(name, values, np.zeros(len(series), bool), cells)
    return TableColumn(name, np.full(len(series), np.nan), series.notna().to_numpy(), cells)


def parse_series(name: str, series: pd.Series[Any], path: Path, decimal: DecimalMark | None) -> TableColumn:
    """Like `convert_series`, but read text as in a file, because one "?" makes pandas keep a column of numbers as text.

    Categories stay text. So do strings that are all plain numbers, such as postal codes, which pandas would not keep.

    >>> parse_series("a", pd.Series(["1.5", "?", "4+"]), Path(), None).values.tolist()
    [1.5, nan, nan]
    """
    import pyarrow

    from fedsim.tabular.arrow_reader import ArrowColumn

    column = convert_series(name, series)
    if series.dtype.kind not in "OU" or isinstance(series.dtype, pd.CategoricalDtype) or not column.is_text.any():
        return column
    texts, codes = column.cells.factorize()
    if pd.api.types.infer_dtype(series) == "string" and all(map(_is_plain_number, filter(None, texts))):
        return column
    cells = TableCells(path, (name,), 0, None, [ArrowColumn(pyarrow.chunked_array([texts], pyarrow.string()))])
    cells.lines = np.zeros(len(texts), np.int64)
    try:
        distinct = parse_text_column(cells, NumberParser(cells, decimal), cells.names, 0)
    except ReadError as error:
        raise ReadError(path, f"has an ambiguous number: {error.message}", option=error.option) from None
    return replace(distinct, values=distinct.values[codes], is_text=distinct.is_text[codes], cells=column.cells)


def _is_plain_number(text: str) -> bool:
    try:
        return bool(np.isfinite(float(text)))
    except ValueError:
        return False
