"""The metric `mae`: mean absolute error for regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, MeanMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class MeanAbsoluteError(MeanMetric):
    """Mean absolute error: the mean of |output - target| over all elements of the targets."""

    kind: Literal["mae"] = "mae"
    meaning: ClassVar[str] = "mean absolute error of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "lower"
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("numbers",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's sum of absolute prediction errors, and the number of target values in that sum."""
        return to_float_arrays((output.double() - y.double()).abs().sum(), y.numel())
