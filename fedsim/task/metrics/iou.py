"""The metric `iou`, for segmentation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.task.metrics.overlap import Counts, OverlapMetric


@dataclass(frozen=True, kw_only=True)
class Iou(OverlapMetric):
    """The intersection over union, TP / (TP + FP + FN), with each class's pixels counted over the whole test set.

    It is the mean over the classes that the targets or the predictions hold. A binary channel scores its positives.
    """

    kind: Literal["iou"] = "iou"
    meaning: ClassVar[str] = "mean intersection over union of the global model on the held-out split"

    def score(self, overlap: Counts, total: Counts) -> Counts:
        """Return each class's intersection over union."""
        return overlap / (total - overlap)
