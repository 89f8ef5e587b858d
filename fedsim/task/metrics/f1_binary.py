"""The metric `f1_binary`: the F1 score of the positive class, whichever loss is used."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import ScenarioError
from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, are_outputs_class_scores
from fedsim.task.metrics.f1 import F1, count_positives_by_class

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class F1Binary(TaskMetric):
    """The F1 score of class 1 in binary classification, like scikit-learn's `average="binary"`.

    The score is undefined (NaN) if class 1 never occurs and is never predicted.
    """

    kind: Literal["f1_binary"] = "f1_binary"
    meaning: ClassVar[str] = "F1 of the positive class of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Count the true positives, predicted positives and actual positives of class 1 in binary classification."""
        counts = count_positives_by_class(output, y)
        by_class = are_outputs_class_scores(output, y) or y.numel() == len(y)
        if not by_class or len(counts[0]) != 2:
            got = f"{len(counts[0])} {'classes' if by_class else 'binary outputs'}"
            raise ScenarioError(f"task.metrics: f1_binary needs two classes, but the model has {got}; use f1_macro")
        return tuple(count[1:] for count in counts)

    def value(self, totals: BatchStatistics) -> float:
        """Return the F1 score of the positive class, 2 TP / (2 TP + FP + FN), given the counts of all batches."""
        return F1().value(totals)
