"""The metric `accuracy`: the fraction of correct predictions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import OutputKind
from fedsim.task.metric import (
    BatchStatistics,
    MeanMetric,
    are_outputs_class_scores,
    is_positive,
    predict_labels,
    to_float_arrays,
)

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Accuracy(MeanMetric):
    """The fraction of correctly predicted labels. Each token, pixel and label of a multi-label target, counts once."""

    kind: Literal["accuracy"] = "accuracy"
    meaning: ClassVar[str] = "share of the held-out split that the global model labels correctly"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's number of correct predictions and its number of labels, from which accuracy is computed."""
        if are_outputs_class_scores(output, y):
            return to_float_arrays((predict_labels(output, y) == y).sum(), y.numel())
        known = y != IGNORE_INDEX
        return to_float_arrays((((output > 0) == is_positive(y)) & known).sum(), known.sum())
