"""The metric `balanced_accuracy`: the accuracy if all classes were equally frequent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.metric import BatchStatistics, to_float_arrays
from fedsim.task.metrics.f1 import count_positives_by_class
from fedsim.task.metrics.rates import RateMetric, average_defined, divide_counts, has_single_labels

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class BalancedAccuracy(RateMetric):
    """The mean recall of the classes that occur, like scikit-learn's `balanced_accuracy_score`.

    With several labels, each has the classes 0 and 1, and the result is the mean over the labels with a known target.
    """

    kind: Literal["balanced_accuracy"] = "balanced_accuracy"
    meaning: ClassVar[str] = "balanced accuracy of the global model on the held-out split: the classes' mean recall"

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return the correct and the actual examples, each as (labels, classes)."""
        correct, predicted, actual = count_positives_by_class(output, y)
        if has_single_labels(output, y):
            return correct[None], actual[None]
        (known,) = to_float_arrays((y != IGNORE_INDEX).reshape(len(y), -1).sum(0))
        negatives = known - actual
        false_positives = predicted - correct
        return np.column_stack([negatives - false_positives, correct]), np.column_stack([negatives, actual])

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean over the labels of their classes' mean recall."""
        return average_defined(np.array([average_defined(recalls) for recalls in divide_counts(*totals)]))
