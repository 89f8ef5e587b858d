"""The metric `recall`: the share of a class's examples that the model finds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.rates import RateMetric, average_defined, divide_counts


@dataclass(frozen=True, kw_only=True)
class Recall(RateMetric):
    """The recall, TP / (TP + FN), like scikit-learn's `recall_score` with `zero_division=np.nan`.

    With two classes, it scores the positive one. Otherwise it is the mean over the classes or labels that occur.
    """

    kind: Literal["recall"] = "recall"
    meaning: ClassVar[str] = (
        "recall of the global model on the held-out split: of the positive class of two, or else macro"
    )

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean recall, or NaN without a positive example."""
        correct, _, actual = totals
        return average_defined(divide_counts(correct, actual))
