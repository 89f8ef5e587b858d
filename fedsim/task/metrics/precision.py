"""The metric `precision`: the share of a class's predictions that are right."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.rates import RateMetric, average_defined, divide_counts


@dataclass(frozen=True, kw_only=True)
class Precision(RateMetric):
    """The precision, TP / (TP + FP), like scikit-learn's `precision_score` with `zero_division=np.nan`.

    With two classes, it scores the positive one. Otherwise it is the mean over the classes or labels that are
    predicted, so a model loses nothing for a class that it never predicts.
    """

    kind: Literal["precision"] = "precision"
    meaning: ClassVar[str] = (
        "precision of the global model on the held-out split: of the positive class of two, or else macro"
    )

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean precision, or NaN without a positive prediction."""
        correct, predicted, _ = totals
        return average_defined(divide_counts(correct, predicted))
