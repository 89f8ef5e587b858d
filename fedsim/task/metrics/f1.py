"""The metric `f1`: macro F1 for class scores, and the F1 of the positive class for a binary output."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import OutputKind
from fedsim.task.metric import (
    BatchStatistics,
    TaskMetric,
    are_outputs_class_scores,
    is_positive,
    predict_labels,
    to_float_arrays,
)

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class F1(TaskMetric):
    """The F1 score, 2 TP / (2 TP + FP + FN). How it is averaged depends on the training loss.

    - With the loss `cross_entropy`, it is the mean F1 over the classes (macro F1), even with only two classes.
    - With binary cross-entropy (`bce`), it is the F1 of the positive class, averaged over the model's outputs.
    - For masks, the pixels of all images are pooled for each class or channel.

    A class or an output without actual or predicted positives has no F1, and is left out of the mean.

    The two values differ for binary classification. To compare the two losses, use the metric `f1_binary` or
    `f1_macro`, whose definition does not depend on the loss.
    """

    kind: Literal["f1"] = "f1"
    meaning: ClassVar[str] = (
        "F1 of the global model on the held-out split: macro F1, but positive-class F1 for a single `bce` output"
    )
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Count each label's true positives, predicted positives and actual positives in a batch."""
        import torch

        predicted = predict_labels(output, y)
        if are_outputs_class_scores(output, y):
            classes = output.shape[1]
            correct = torch.bincount(y[predicted == y], minlength=classes)
            return to_float_arrays(
                correct, torch.bincount(predicted, minlength=classes), torch.bincount(y, minlength=classes)
            )
        is_predicted = ((predicted > 0) & (y != IGNORE_INDEX)).reshape(len(y), -1)
        is_actual = is_positive(y).reshape(len(y), -1)
        return to_float_arrays((is_predicted & is_actual).sum(0), is_predicted.sum(0), is_actual.sum(0))

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean F1 score over the labels that have one, or NaN."""
        correct, predicted, actual = totals
        counts = predicted + actual
        scores = 2 * correct[counts > 0] / counts[counts > 0]
        return float(scores.mean()) if len(scores) else nan


def count_positives_by_class(output: Tensor, y: Tensor) -> BatchStatistics:
    """Count each class's true positives, predicted positives and actual positives, for the F1 score.

    A single binary output counts as two classes.
    """
    import torch

    if not are_outputs_class_scores(output, y) and y.numel() == len(y):
        known = y.reshape(-1) != IGNORE_INDEX
        positive = output.reshape(-1)[known] > 0
        output = torch.stack([~positive, positive], dim=1).float()
        y = is_positive(y).reshape(-1)[known].long()
    return F1().measure(output, y)
