"""Fill the gaps of a sorted log: `fit_client_fills` learns from the training rows, and `fill_gaps` applies that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedsim.data.reading.table_columns import FeatureColumn, Ints
from fedsim.data.reading.table_encoding import Fill, compute_fill


def fit_client_fills(column: FeatureColumn, training_rows: Sequence[Ints]) -> list[Fill]:
    """Return each client's median or most frequent category, or None if its training rows have no reading."""
    return [compute_fill(column, rows) for rows in training_rows]


def fill_gaps(column: FeatureColumn, recordings: Ints, owners: Ints, fills: Sequence[Fill]) -> FeatureColumn:
    """Carry the last reading forward within each recording, and use the client's fill before the first.

    The rows are sorted by recording and time. A first gap remains if the fill is None or the owner is -1.

    >>> column = FeatureColumn("load", np.array([1, np.nan, np.nan, 4]))
    >>> fill_gaps(column, np.array([0, 0, 1, 1]), np.zeros(4, int), [2.5]).values.tolist()
    [1.0, 1.0, 2.5, 4.0]
    """
    is_source = ~np.isnan(column.values)
    if is_source.all():
        return column
    is_source[1:] |= np.diff(recordings) != 0
    values = column.values[np.maximum.accumulate(np.where(is_source, np.arange(len(is_source)), 0))]
    categories = column.categories
    if categories is not None:
        # New rows may lack a category that training had.
        categories = tuple(dict.fromkeys([*categories, *(fill for fill in fills if isinstance(fill, str))]))
        fills = [None if fill is None else categories.index(str(fill)) for fill in fills]
    is_gap = np.isnan(values)
    values[is_gap] = np.array([*fills, None], np.float64)[owners[is_gap]]
    return replace(column, values=values, categories=categories)
