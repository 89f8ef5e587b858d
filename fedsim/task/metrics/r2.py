"""The metric `r2`: the coefficient of determination, for regression."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class R2(TaskMetric):
    """The coefficient of determination for regression: R^2 = 1 - sum (y - output)^2 / sum (y - mean y)^2.

    If the target y is a vector, the result is the mean over its components. If all examples have the same target, R^2
    is 1 for exact predictions and 0 otherwise. It is undefined (NaN) for a single example, so a client with one test
    example has no score.

    For numerical stability, the statistics of the batches are merged with the method of Chan, Golub and LeVeque,
    "Updating formulae and a pairwise algorithm for computing sample variances", 1979.
    """

    kind: Literal["r2"] = "r2"
    meaning: ClassVar[str] = "coefficient of determination R^2 of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    can_be_negative: ClassVar[bool] = True
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("numbers",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's size, target mean, sum of squared deviations from that mean, and sum of squared errors."""
        targets = y.double().reshape(len(y), -1)
        predictions = output.double().reshape(len(y), -1)
        mean = targets.mean(0)
        return to_float_arrays(len(y), mean, (targets - mean).square().sum(0), (targets - predictions).square().sum(0))

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Merge the R^2 statistics (count, mean and sums of squares) of two batches, in a numerically stable way."""
        n, mean, spread, error = one
        m, mean2, spread2, error2 = other
        difference = mean2 - mean
        return (
            np.asarray(n + m),
            mean + difference * (m / (n + m)),
            spread + spread2 + difference**2 * (n * m / (n + m)),
            error + error2,
        )

    def value(self, totals: BatchStatistics) -> float:
        """Return the coefficient of determination R^2 over all batches, averaged over the target's components."""
        count, _, spread, error = totals
        if count < 2:
            return nan
        varies = spread > 0
        scores = np.where(varies, 1 - error / np.where(varies, spread, 1), np.where(error > 0, 0.0, 1.0))
        return float(scores.mean())
