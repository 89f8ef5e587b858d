"""What the metrics share that are ratios of each class's counts, such as `recall`."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, are_outputs_class_scores
from fedsim.task.metrics.f1 import count_positives_by_class

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class RateMetric(TaskMetric):
    """A metric of the correct, the predicted and the actual examples of each class."""

    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Count for each class or label. Of two classes, only the positive one counts.

        A fourth array is positive for the members of a macro average: the classes or labels that occur or are
        predicted.
        """
        correct, predicted, actual = count_positives_by_class(output, y)
        if has_single_labels(output, y) and len(correct) == 2:
            return correct[1:], predicted[1:], actual[1:], np.zeros(1)
        return correct, predicted, actual, predicted + actual


def has_single_labels(output: Tensor, y: Tensor) -> bool:
    """Return whether each example has one class, and not several binary labels."""
    return are_outputs_class_scores(output, y) or y.numel() == len(y)


def divide_counts(part: Vector, whole: Vector) -> Vector:
    """Return the ratios, with NaN where the whole is 0."""
    ratios: Vector = np.divide(part, whole, out=np.full(np.shape(part), nan), where=whole > 0)
    return ratios


def average_rates(part: Vector, whole: Vector, members: Vector) -> float:
    """Return the mean ratio. Where the whole is 0, a member of a macro average counts as 0, and others are left out."""
    return average_defined(np.where((whole == 0) & (members > 0), 0.0, divide_counts(part, whole)))


def average_defined(values: Vector) -> float:
    """Return the mean of the values that are not NaN, or NaN if there are none."""
    defined = values[~np.isnan(values)]
    return float(defined.mean()) if len(defined) else nan
