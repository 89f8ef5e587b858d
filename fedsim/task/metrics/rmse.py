"""The metric `rmse`: root mean squared error for regression."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, MeanMetric
from fedsim.task.metrics import mse

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class RootMeanSquaredError(MeanMetric):
    """Root mean squared error: the square root of `mse`, which is in the targets' unit."""

    kind: Literal["rmse"] = "rmse"
    meaning: ClassVar[str] = "root mean squared error of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "lower"
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("numbers",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return the statistics of `mse`."""
        return mse.MeanSquaredError().measure(output, y)

    def value(self, totals: BatchStatistics) -> float:
        """Take the root once, over all batches."""
        return sqrt(super().value(totals))
