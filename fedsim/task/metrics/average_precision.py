"""The metric `average_precision`: the area under the precision-recall curve."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.rng import Mask
from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.ranking import RankingMetric, split_one_vs_rest


@dataclass(frozen=True, kw_only=True)
class AveragePrecision(RankingMetric):
    """The mean, over the positive examples, of the precision among all examples that score at least as high.

    It is scikit-learn's `average_precision_score`, and needs no threshold. With two classes, it scores the positive
    one. Otherwise it is the mean over the classes or labels that have a positive example. The outputs for all test
    examples stay in memory during an evaluation.
    """

    kind: Literal["average_precision"] = "average_precision"
    meaning: ClassVar[str] = (
        "average precision of the global model on the held-out split: of the positive class of two, or else macro"
    )

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean average precision, or NaN without a positive example."""
        output, y, _ = totals
        classes = split_one_vs_rest(totals)
        if output.ndim > y.ndim and output.shape[1] == 2:
            next(classes)
        values = [_average_precisions(scores, positive) for scores, positive in classes if positive.any()]
        return float(np.mean(values)) if values else nan


def _average_precisions(scores: Vector, positive: Mask) -> float:
    if np.isnan(scores).any():
        return nan
    thresholds = np.sort(scores[positive])
    hits = len(thresholds) - np.searchsorted(thresholds, thresholds)
    selected = len(scores) - np.searchsorted(np.sort(scores), thresholds)
    return float(np.mean(hits / selected))
