"""Bulyan: Krum, and then a trimmed mean around the median. It needs n > 4f + 2.

El Mhamdi, Guerraoui and Rouault, "The hidden vulnerability of distributed learning in Byzantium", ICML 2018.

    1. Take out the row that Krum chooses, n - 2f times. The remaining rows are scored anew each time.
    2. In each coordinate, average the n - 4f taken values that are nearest to their median.

Flower takes all n - 2f rows from one scoring, so its results differ.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.row_blocks import Block, RowMatrix
from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule
from fedsim.strategies.robust.krum import compute_scores


@dataclass(frozen=True, kw_only=True)
class Bulyan(RobustRule):
    """Choose rows with Krum, and average their values near the median (El Mhamdi et al. 2018)."""

    paper_name: ClassVar[str] = "Bulyan"
    uses_f: ClassVar[bool] = True
    averages_without_f: ClassVar[bool] = True
    privacy_kinds = ("dp_sgd", "local")

    name: Literal["bulyan"] = "bulyan"

    def count_required_rows(self, f: int) -> int:
        """Return 4f + 3."""
        return 4 * f + 3

    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate:
        """Take n - 2f rows, and average n - 4f of their values in each coordinate."""
        f = context.f
        remaining = np.arange(len(rows))
        while len(remaining) > 2 * f:
            scores = compute_scores(rows.squared_distances[np.ix_(remaining, remaining)], f)
            remaining = np.delete(remaining, scores.argmin())
        taken = np.setdiff1d(np.arange(len(rows)), remaining)
        update = np.zeros(rows.shape[1])
        counts = np.zeros(len(rows))
        for columns, block in rows.select(taken).iterate_blocks():
            values = np.ascontiguousarray(block.T, np.float64)
            is_near = _mark_nearest_to_median(values, len(rows) - 4 * f)
            update[columns] = np.where(is_near, values, 0.0).sum(axis=1) / (len(rows) - 4 * f)
            counts[taken] += is_near.sum(axis=0)
        return Aggregate(update, counts / max(1.0, counts.sum()))


def _mark_nearest_to_median(values: Block, count: int) -> Block:
    """Mark the `count` entries of each line that are nearest to its median. Ties go to the earlier entry."""
    size = values.shape[1]
    medians = np.sort(values)[:, (size - 1) // 2 : size // 2 + 1].mean(axis=1, keepdims=True)
    distances = np.abs(values - medians)
    distances[np.isnan(distances)] = np.inf
    limits = np.sort(distances)[:, count - 1 : count]
    is_near: Block = distances <= limits
    # A stable sort is slow, so only lines with a tie at the limit get one.
    tied = np.flatnonzero(is_near.sum(axis=1) > count)
    is_near[tied[:, None], np.argsort(distances[tied], kind="stable")[:, count:]] = False
    return is_near
