"""Codes that loggers write in place of a missing reading, such as -9999."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedsim.data.reading.table_file import TableColumn
from fedsim.data.reading.table_options import Codes
from fedsim.tabular.cells import select_columns
from fedsim.tabular.text_column import TextColumn


def list_codes(missing_values: Codes | Mapping[str, Codes] | None, column: str) -> Codes | None:
    """Return the codes of one column, or None if `missing_values` says nothing about it."""
    if not isinstance(missing_values, Mapping):
        return missing_values
    lists = [codes for name, codes in missing_values.items() if select_columns([column], name)]
    return tuple(code for codes in lists for code in codes) if lists else None


def blank_codes(column: TableColumn, codes: Sequence[float | str]) -> TableColumn:
    """Empty the cells that hold one of the codes. A number matches in any spelling, and a text as it is written."""
    if not codes:
        return column
    numbers = np.array([code for code in codes if not isinstance(code, str)], np.float64)
    # A Parquet file may hold -999.9 as a float32.
    with np.errstate(over="ignore"):
        is_code = np.isin(column.values, [*numbers, *numbers.astype(np.float32)])
    if len(numbers) < len(codes):
        texts, rows = column.cells.factorize()
        is_code |= np.array([text.strip() in codes for text in texts])[rows]
    if not is_code.any():
        return column
    cells = TextColumn(lambda: np.where(is_code, "", np.array(column.cells.tolist(), object)).tolist())
    values = np.where(is_code, np.nan, column.values)
    return replace(column, values=values, is_text=column.is_text & ~is_code, cells=cells)
