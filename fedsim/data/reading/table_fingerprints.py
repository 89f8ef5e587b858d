"""Fingerprint a table's rows, whatever the order of its columns, its other categories and its scaling."""

from __future__ import annotations

from functools import reduce
from hashlib import blake2b

import numpy as np

from fedsim.data.fingerprints import Fingerprints, Hashes, combine
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.table_columns import FeatureColumn, ParsedTable
from fedsim.data.reading.table_scaling import Array, list_test_rows

_BLOCK_ROWS = 1 << 14
"""The hashes of this many rows stay in the processor's cache."""


def fingerprint_table(table: ParsedTable, split: Partitioned, *, has_windows: bool) -> Fingerprints:
    """Hash the features and any regression target. The features of `split` are row numbers."""
    columns = sorted(table.features, key=lambda feature: feature.name)
    if not split.num_classes:
        columns += [FeatureColumn(label.name, label.values) for label in table.labels]
    rows = hash_columns(columns)
    if not has_windows:
        return Fingerprints(rows, rows[list_test_rows(split)])
    # A rounded reading recurs by chance, so a row is known by itself and the seven before it.
    for distance in (1, 2, 4):
        rows = combine(rows, np.roll(rows, distance))
    return Fingerprints(rows, rows[list_test_rows(split)], training=rows[split.order])


def hash_columns(columns: list[FeatureColumn]) -> Hashes:
    """Return a hash of each row."""
    hashes = np.empty(len(columns[0].values), np.uint64)
    categories = [None if column.categories is None else _hash_texts(column.categories) for column in columns]
    for first in range(0, len(hashes), _BLOCK_ROWS):
        parts = (column.values[first : first + _BLOCK_ROWS] for column in columns)
        hashes[first : first + _BLOCK_ROWS] = reduce(combine, map(_hash_cells, parts, categories))
    return hashes


def _hash_texts(categories: tuple[str, ...]) -> Hashes:
    texts = (text.encode(errors="replace") for text in (*categories, ""))
    return np.frombuffer(b"".join(blake2b(text, digest_size=8).digest() for text in texts), np.uint64)


def _hash_cells(values: Array, categories: Hashes | None) -> Hashes:
    if categories is None:
        return values.astype(np.float32).view(np.uint32).astype(np.uint64)
    return np.asarray(categories[np.nan_to_num(values, nan=-1).astype(np.int64)])
