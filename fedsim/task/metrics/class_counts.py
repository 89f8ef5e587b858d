"""The counts behind `run.classes`, which an evaluation measures beside the task's metrics."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.metric import BatchStatistics, is_positive, predict_labels
from fedsim.task.metrics.rates import RateMetric, has_single_labels

if TYPE_CHECKING:
    from torch import Tensor

MAX_CLASSES = 4000
"""A run's summary lists no more classes than this, because a service limits its size."""


@dataclass(frozen=True, kw_only=True)
class ClassCounts(RateMetric):
    """The correct, the predicted and the actual examples of each class or label. It is no score."""

    num_classes: int

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return one array (3, classes)."""
        is_known = y != IGNORE_INDEX
        if not has_single_labels(output, y):
            predicted = (output > 0) & is_known
            actual = is_positive(y)
            counts = [part.sum(0).cpu().numpy() for part in (predicted & actual, predicted, actual)]
            return (np.array(counts, np.float64),)
        guesses, labels = (part[is_known].long().cpu().numpy() for part in (predict_labels(output, y), y))
        # A model may have spare outputs.
        counts = [
            np.bincount(part, minlength=self.num_classes)[: self.num_classes]
            for part in (labels[guesses == labels], guesses, labels)
        ]
        return (np.array(counts, np.float64),)

    def value(self, totals: BatchStatistics) -> float:
        """Return NaN."""
        return nan
