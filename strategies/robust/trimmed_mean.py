"""Trimmed mean: in each coordinate, drop the f lowest and the f highest values, and average the rest. It needs n > 2f.

Yin et al., "Byzantine-robust distributed learning: towards optimal statistical rates", ICML 2018.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.row_blocks import Block, RowMatrix
from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule

SAMPLED_COORDINATES = 512
"""About this many evenly spaced coordinates measure the rows' weights."""
SHORT_SUM = 128
"""Up to this many values are summed in the rows' own precision, which is three times as fast."""


@dataclass(frozen=True, kw_only=True)
class TrimmedMean(RobustRule):
    """Average each coordinate without its f lowest and f highest values (Yin et al. 2018)."""

    paper_name: ClassVar[str] = "Trimmed mean"
    uses_f: ClassVar[bool] = True
    averages_without_f: ClassVar[bool] = True
    privacy_kinds = ("dp_sgd", "local")

    name: Literal["trimmed_mean"] = "trimmed_mean"

    def count_required_rows(self, f: int) -> int:
        """Return 2f + 1."""
        return 2 * f + 1

    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate:
        """Return the trimmed mean."""
        return trim_and_average(rows, context.f)


def trim_and_average(rows: RowMatrix, count: int) -> Aggregate:
    """Average each coordinate without `count` values at each end. NaN is the highest value."""
    if not count:
        return Aggregate(rows.compute_mean(), np.full(len(rows), 1 / len(rows)))
    update = np.zeros(rows.shape[1])
    samples = [np.zeros((len(rows), 0), np.float32)]
    stride = max(1, rows.shape[1] // SAMPLED_COORDINATES)
    for columns, block in rows.iterate_blocks():
        # Sorting contiguous values is vectorized, and faster than partitioning them.
        values = block.T.copy()
        values.sort()
        kept = values[:, count : len(rows) - count]
        update[columns] = np.einsum("ij->i", kept if kept.shape[1] <= SHORT_SUM else kept.astype(np.float64))
        samples.append(block[:, -columns.start % stride :: stride].copy())
    sample = np.concatenate(samples, axis=1)
    weights = _count_kept_values(sample, np.sort(sample, axis=0)[count : len(rows) - count])
    return Aggregate(update / (len(rows) - 2 * count), weights / max(1.0, weights.sum()))


def _count_kept_values(values: Block, kept: Block) -> Vector:
    """Count each row's values among the sorted kept ones. Equal values at an end share the places there."""
    counts = ((values > kept[0]) & (values < kept[-1])).astype(np.float64)
    for end in (kept[0], kept[-1]):
        is_end = values == end
        counts = np.where(is_end, (kept == end).sum(axis=0) / np.maximum(1, is_end.sum(axis=0)), counts)
    total: Vector = counts.sum(axis=1)
    return total
