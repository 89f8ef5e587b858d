"""The metric `recall`: the share of a class's examples that the model finds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.rates import RateMetric, average_rates


@dataclass(frozen=True, kw_only=True)
class Recall(RateMetric):
    """The recall, TP / (TP + FN), like scikit-learn's `recall_score`.

    With two classes, it scores the positive one. Otherwise it is the mean over the labels or classes that
    occur or are predicted. In that mean, one without examples counts as 0.
    """

    kind: Literal["recall"] = "recall"
    meaning: ClassVar[str] = (
        "recall of the global model on the held-out split: of the positive class of two, or else macro"
    )

    def value(self, totals: BatchStatistics) -> float:
        """Return the recall. That of the positive class is NaN if it has no example."""
        correct, _, actual, members = totals
        return average_rates(correct, actual, members)
