"""Codes that loggers write in place of a missing reading, such as -9999."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedsim.data.reading.table_file import TableColumn
from fedsim.tabular.text_column import TextColumn


def blank_codes(column: TableColumn, codes: Sequence[float | str]) -> TableColumn:
    """Empty the cells that hold one of the codes. A number matches in any spelling, and a text as it is written."""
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
