"""Geometric median by smoothed Weiszfeld iterations, also known as RFA.

Pillutla, Kakade and Harchaoui, "Robust aggregation for federated learning", IEEE TSP 2022. From v = 0, repeat:

    b_i = 1 / max(smoothing, |g_i - v|),    v <- sum_i b_i g_i / sum_i b_i

If all rows lie within `smoothing` of v, as small updates may, the result is their mean.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.row_blocks import RowMatrix
from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule


@dataclass(frozen=True, kw_only=True)
class GeometricMedian(RobustRule):
    """Approximate the point with the least sum of distances to the rows (Pillutla et al. 2022)."""

    paper_name: ClassVar[str] = "Geometric median"
    privacy_kinds = ("dp_sgd", "local")

    name: Literal["geometric_median"] = "geometric_median"
    iterations: Annotated[int, Ge(1)] = 3
    """The number of Weiszfeld iterations."""
    smoothing: Annotated[float, Gt(0)] = 0.1
    """The least distance in a row's weight. Keep it below the norm of an update."""

    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate | None:
        """Run the iterations."""
        update = np.zeros(rows.shape[1])
        weights = np.zeros(len(rows))
        for _ in range(self.iterations):
            weights = 1 / np.maximum(self.smoothing, rows.compute_distances(update))
            if not weights.any():
                return None
            weights /= weights.sum()
            update = rows.combine(weights)
        return Aggregate(update, weights)
