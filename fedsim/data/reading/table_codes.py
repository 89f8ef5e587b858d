"""Codes that loggers write in place of a missing reading, such as -9999."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from fedsim.data.reading.table_file import TableColumn
from fedsim.tabular.numbers import Vector
from fedsim.tabular.text_column import TextColumn

_MIN_DISTINCT_VALUES = 6
_USUAL_CODE = re.compile(r"9[9.]*[89]|8[8.]+8|255|32767|65535|2147483647|4294967295")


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


def find_likely_codes(values: Vector) -> Iterator[float]:
    """Yield a column's least or greatest value if it recurs, and lies far outside all others.

    >>> list(find_likely_codes(np.array([-200, 3, 5, 4, -200, 6, 2, 7])))
    [-200.0]
    """
    values = values[np.isfinite(values)]
    if not len(values):
        return
    low = float(values.min())
    high = float(values.max())
    for code in (low, high):
        is_code = values == code
        count = np.count_nonzero(is_code)
        # Frequent zeros are a machine that is off.
        if count < 2 or count == len(values) or (code == 0 and count > len(values) / 10):
            continue
        others = values[~is_code]
        gap = np.abs(others - code).min()
        if gap < (high - low) / 20 or len(distinct := np.unique(values)) < _MIN_DISTINCT_VALUES:
            continue
        # The next value may be a second code, as -999 beside -9999.
        inner = distinct[2:-2] if len(distinct) > 2 * _MIN_DISTINCT_VALUES else distinct[1:-1]
        is_only_negative = code < 0 <= others.min() and gap > 10 * np.median(np.diff(inner))
        # A skewed column may repeat its largest value.
        is_usual = code <= 0 or _USUAL_CODE.fullmatch(f"{code:.10g}")
        if gap > (3 if is_usual else 100) * np.ptp(inner) or is_only_negative:
            yield code
