"""The metric `mse`: mean squared error for regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, MeanMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class MeanSquaredError(MeanMetric):
    """Mean squared error: the mean of (output - target)^2 over all elements of the targets."""

    kind: Literal["mse"] = "mse"
    meaning: ClassVar[str] = "mean squared error of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "lower"
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("numbers",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's sum of squared prediction errors, and the number of target values in that sum."""
        return to_float_arrays((output.double() - y.double()).square().sum(), y.numel())
