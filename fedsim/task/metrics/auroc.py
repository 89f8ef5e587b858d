"""The area under the ROC curve."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from math import nan
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.rng import Mask
from fedsim.task.metric import BatchStatistics
from fedsim.task.metrics.ranking import RankingMetric, split_one_vs_rest


@dataclass(frozen=True, kw_only=True)
class Auroc(RankingMetric):
    """The exact area under the ROC curve, macro-averaged one-vs-rest. It needs torchmetrics (the extra `metrics`).

    For multi-label targets it is the mean over the labels. Classes that always or never occur are left out. The outputs
    for all test examples stay in memory during an evaluation.
    """

    kind: Literal["auroc"] = "auroc"
    meaning: ClassVar[str] = "area under the ROC curve of the global model on the held-out split, macro"

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the package torchmetrics is not installed."""
        if find_spec("torchmetrics") is None:
            yield "", "auroc needs the package torchmetrics; run pip install torchmetrics"

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean AUROC over the classes with both positive and negative examples, or NaN if there are none."""
        areas = [_compute_binary_auroc(scores, y) for scores, y in split_one_vs_rest(*totals) if 0 < y.sum() < len(y)]
        return float(np.mean(areas)) if areas else nan


def _compute_binary_auroc(scores: Vector, y: Mask) -> float:
    import torch
    from torchmetrics.functional.classification import binary_auroc

    # torchmetrics would apply a sigmoid to raw scores, so it receives their ranks, scaled to [0, 1).
    ranks = np.unique(scores, return_inverse=True)[1] / len(scores)
    return float(binary_auroc(torch.from_numpy(ranks), torch.from_numpy(y).long()))
