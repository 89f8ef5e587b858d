"""The metric `accuracy`: the fraction of correct predictions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, MeanMetric, predict_labels, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Accuracy(MeanMetric):
    """The fraction of correctly predicted labels. Each token, and each label of a multi-label target, counts once."""

    kind: Literal["accuracy"] = "accuracy"
    meaning: ClassVar[str] = "share of the held-out split that the global model labels correctly"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's number of correct predictions and its number of labels, from which accuracy is computed."""
        return to_float_arrays((predict_labels(output, y) == y).sum(), y.numel())
