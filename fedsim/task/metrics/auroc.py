"""The area under the ROC curve."""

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
class Auroc(RankingMetric):
    """The exact area under the ROC curve, macro-averaged one-vs-rest.

    For multi-label targets it is the mean over the labels. Classes that always or never occur are left out. The outputs
    for all test examples stay in memory during an evaluation.
    """

    kind: Literal["auroc"] = "auroc"
    meaning: ClassVar[str] = "area under the ROC curve of the global model on the held-out split, macro"

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean AUROC over the classes with both positive and negative examples, or NaN if there are none."""
        areas = [_compute_binary_auroc(scores, y) for scores, y in split_one_vs_rest(totals) if 0 < y.sum() < len(y)]
        return float(np.mean(areas)) if areas else nan


def _compute_binary_auroc(scores: Vector, y: Mask) -> float:
    """Return the share of pairs in which the positive example scores above the negative one. A tie counts half."""
    if np.isnan(scores).any():
        return nan
    positives = np.sort(scores[y])
    negatives = np.sort(scores[~y])
    below = negatives.searchsorted(positives, "left").sum()
    not_above = negatives.searchsorted(positives, "right").sum()
    return float((below + not_above) / (2 * len(positives) * len(negatives)))
