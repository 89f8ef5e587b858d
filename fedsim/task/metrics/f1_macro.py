"""The metric `f1_macro`: the mean F1 score over all classes, whichever loss is used."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric
from fedsim.task.metrics.f1 import F1, count_positives_by_class

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class F1Macro(TaskMetric):
    """Macro F1: the unweighted mean of the F1 scores of all classes, like scikit-learn's `average="macro"`.

    A model with a single binary output (the loss `bce`) is treated as having two classes. For a model with several
    binary outputs (multi-label classification), the result is the mean of each output's F1 for the positive class.
    """

    kind: Literal["f1_macro"] = "f1_macro"
    meaning: ClassVar[str] = "macro F1 of the global model on the held-out split: the mean over the classes"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Count each class's true positives, predicted positives and actual positives in a batch, for macro F1."""
        return count_positives_by_class(output, y)

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean F1 score over the classes, given the counts of all batches."""
        return F1().value(totals)
