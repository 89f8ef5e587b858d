"""Read the columns of `data.ids`. An ID is kept as text, because a float would round a long one."""

from __future__ import annotations

import re
from collections.abc import Container

import numpy as np

from fedsim.data.reading.table_columns import ColumnError, FeatureColumn
from fedsim.data.reading.table_file import TableColumn
from fedsim.tabular.header import strip_and_normalize_unicode

MAX_IDS = 1 << 24
"""The model's inputs are float32, which holds every whole number up to this one."""
_WHOLE_NUMBER = re.compile(r"(-?\d+)([.,]0*)?")


def read_ids(column: TableColumn, known: Container[str] = ()) -> FeatureColumn:
    """Return a column of IDs, with numbers in rising order before texts. Those in `known` keep their spelling."""
    texts, codes = column.cells.factorize()
    _, first_rows = np.unique(codes, return_index=True)
    numbers = column.values[first_rows].tolist()
    has_text = column.is_text.any()
    names = []
    for text, number in zip(map(strip_and_normalize_unicode, texts), numbers, strict=True):
        if text in known:
            names.append(text)
        elif has_text:
            names.append("" if text == "?" else text)
        else:
            names.append(_spell_number(text, number))
    ranks = dict(zip(names, np.nan_to_num(numbers, nan=np.inf).tolist(), strict=True))
    ids = sorted(ranks.keys() - {""}, key=lambda name: (ranks[name], name))
    if len(ids) > MAX_IDS:
        problem = f"the column {column.name!r} has {len(ids):,} values, and the limit is {MAX_IDS:,}"
        raise ColumnError("ids", f"{problem}; merge its rare values")
    positions = {name: position for position, name in enumerate(ids)}
    values = np.array([positions.get(name, np.nan) for name in names], np.float32)
    return FeatureColumn(column.name, values[codes], tuple(ids), is_id=True)


def _spell_number(text: str, number: float) -> str:
    """Undo what a column of floats does to an ID, as pandas writes one that has a gap.

    >>> _spell_number("007", 7.0), _spell_number("7.0", 7.0), _spell_number("1.5e+11", 1.5e11)
    ('007', '7', '150000000000')
    """
    if np.isnan(number):
        return ""
    if (match := _WHOLE_NUMBER.fullmatch(text)) and float(match[1]) == number:
        return match[1]
    if "e+" in text.lower() and number.is_integer():
        return str(int(number))
    return text
