"""The base class of `dice` and `iou`, which keep only counts."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, are_outputs_class_scores, is_positive, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor

Counts = npt.NDArray[np.float64]
_SCORE_UNIT = 2.0**-32
"""Images' scores are rounded to multiples of this, so that their sum is exact, and equal for all batch sizes."""


@dataclass(frozen=True, kw_only=True)
class OverlapMetric(TaskMetric):
    """The overlap of the predicted and the actual pixels of a class, averaged over the classes."""

    include_background: bool = True
    """Whether class 0, or the first of several binary channels, counts."""
    per_image: bool = False
    """Score each image on the classes in its mask, and average the images, as MONAI does."""

    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    @abstractmethod
    def score(self, overlap: Counts, total: Counts) -> Counts:
        """Return each class's score, given its true positives and the sum of its predicted and actual pixels."""

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Count, given outputs (batch, classes, ...) and either labels (batch, ...) or binary masks of that shape."""
        counts = _count_labels(output, y) if are_outputs_class_scores(output, y) else _count_positives(output, y)
        if not self.include_background and counts[0].shape[1] > 1:
            counts = tuple(count[:, 1:] for count in counts)
        overlap, predicted, actual = counts
        if not self.per_image:
            return overlap.sum(0), (predicted + actual).sum(0)
        num_present = np.count_nonzero(actual, axis=1)
        # A class that the mask lacks has no overlap, so it adds nothing.
        means = self.score(overlap, np.maximum(predicted + actual, 1)).sum(1) / np.maximum(num_present, 1)
        return to_float_arrays(np.round(means / _SCORE_UNIT).sum() * _SCORE_UNIT, float((num_present > 0).sum()))

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean score, or NaN if there is nothing to score."""
        if self.per_image:
            scores, images = totals
            return float(scores / images) if images else nan
        overlap, total = totals
        occurs = total > 0
        return float(self.score(overlap[occurs], total[occurs]).mean()) if occurs.any() else nan


def _count_labels(scores: Tensor, y: Tensor) -> BatchStatistics:
    """Return the correct, predicted and actual pixels, each as (images, classes)."""
    images, classes = scores.shape[:2]
    # Over an inner axis, `max` is several times as fast as `argmax`.
    predicted = scores.max(1).indices.reshape(images, -1).cpu().numpy()
    actual = y.reshape(images, -1).cpu().numpy()
    offsets = classes * np.arange(images)[:, None]
    known = actual != IGNORE_INDEX
    predicted = (predicted + offsets)[known]
    actual = (actual + offsets)[known]
    return tuple(
        np.bincount(cells, minlength=images * classes).reshape(images, classes).astype(np.float64)
        for cells in (actual[predicted == actual], predicted, actual)
    )


def _count_positives(logits: Tensor, y: Tensor) -> BatchStatistics:
    shape = len(y), y.shape[1:2].numel(), -1
    predicted = ((logits > 0) & (y != IGNORE_INDEX)).reshape(shape)
    actual = is_positive(y).reshape(shape)
    return to_float_arrays((predicted & actual).sum(2), predicted.sum(2), actual.sum(2))
