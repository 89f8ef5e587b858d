"""The metric `f1`: macro F1 for class scores, and the F1 of the positive class for a binary output."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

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

    - With the loss `cross_entropy`, it is the mean F1 over the classes (macro F1), even with only two classes. Classes
      that never occur and are never predicted are left out.
    - With binary cross-entropy (`bce`), it is the F1 of the positive class, averaged over the model's outputs. An
      output without actual or predicted positives scores 0. One whose targets are all unknown is left out.
    - For masks, the pixels of all images are pooled for each class or channel.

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
        """Count each label's true positives, predicted positives and actual positives in a batch, for the F1 score.

        Return the three arrays of counts, followed by whether to leave out a label without positives: 1 for class
        scores and for binary outputs without a known target, and otherwise 0.
        """
        import torch

        predicted = predict_labels(output, y)
        if are_outputs_class_scores(output, y):
            classes = output.shape[1]
            correct = torch.bincount(y[predicted == y], minlength=classes)
            return to_float_arrays(
                correct, torch.bincount(predicted, minlength=classes), torch.bincount(y, minlength=classes), 1
            )
        is_predicted = ((predicted > 0) & (y != IGNORE_INDEX)).reshape(len(y), -1)
        is_actual = is_positive(y).reshape(len(y), -1)
        is_unknown = (y == IGNORE_INDEX).reshape(len(y), -1).all(0)
        skip_empty = is_unknown if is_unknown.any() else 0
        return to_float_arrays((is_predicted & is_actual).sum(0), is_predicted.sum(0), is_actual.sum(0), skip_empty)

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Add the counts. A label can be left out only if both sides allow it."""
        totals = super().add(one, other)
        return (*totals[:3], *map(np.minimum, one[3:4], other[3:4]), *totals[4:])

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean F1 score over the labels, given the counts of all batches."""
        correct, predicted, actual, skip_empty = totals
        scores = 2 * correct / np.maximum(predicted + actual, 1)
        scores = scores[(predicted + actual > 0) | (skip_empty == 0)]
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
