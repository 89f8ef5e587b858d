"""The metric `precision`: the share of a class's predictions that are right."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.rates import RateMetric, average_rates


@dataclass(frozen=True, kw_only=True)
class Precision(RateMetric):
    """The precision, TP / (TP + FP), like scikit-learn's `precision_score`.

    With two classes, it scores the positive one. Otherwise it is the mean over the labels or classes that
    occur or are predicted. In that mean, one that is never predicted counts as 0.
    """

    kind: Literal["precision"] = "precision"
    meaning: ClassVar[str] = (
        "precision of the global model on the held-out split: of the positive class of two, or else macro"
    )

    def value(self, totals: BatchStatistics) -> float:
        """Return the precision. That of the positive class is NaN if it is never predicted."""
        correct, predicted, _, members = totals
        return average_rates(correct, predicted, members)
