"""The area under the ROC curve."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from math import nan
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, are_outputs_class_scores, is_positive, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Auroc(TaskMetric):
    """The exact area under the ROC curve, macro-averaged one-vs-rest. It needs torchmetrics (the extra `metrics`).

    For multi-label targets it is the mean over the labels. Classes that always or never occur are left out. The outputs
    for all test examples stay in memory during an evaluation.
    """

    kind: Literal["auroc"] = "auroc"
    meaning: ClassVar[str] = "area under the ROC curve of the global model on the held-out split, macro"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the package torchmetrics is not installed."""
        if find_spec("torchmetrics") is None:
            yield "", "auroc needs the package torchmetrics; run pip install torchmetrics"

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's outputs and targets as arrays, because the ROC curve needs those of all examples."""
        if are_outputs_class_scores(output, y):
            return to_float_arrays(output, y)
        labels = y.where(y == IGNORE_INDEX, is_positive(y).to(y.dtype))
        return to_float_arrays(output.reshape(len(y), -1), labels.reshape(len(y), -1))

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Concatenate the model outputs and the targets of two batches, because AUROC is computed over all examples."""
        return tuple(np.concatenate(pair) for pair in zip(one, other, strict=True))

    def value(self, totals: BatchStatistics) -> float:
        """Return the mean AUROC over the classes with both positive and negative examples, or NaN if there are none."""
        output, y = totals
        if output.ndim > y.ndim:
            # Apply softmax, because the logits of different examples are not comparable.
            powers = np.exp(output - output.max(axis=1, keepdims=True))
            y = y[:, None] == np.arange(output.shape[1])
            output = powers / powers.sum(axis=1, keepdims=True)
        areas = []
        for scores, labels in zip(output.T, y.T, strict=True):
            known = labels != IGNORE_INDEX
            if 0 < np.count_nonzero(labels[known]) < known.sum():
                areas.append(_compute_binary_auroc(scores[known], labels[known]))
        return float(np.mean(areas)) if areas else nan


def _compute_binary_auroc(scores: npt.NDArray[np.float64], y: npt.NDArray[Any]) -> float:
    """Return the area under the ROC curve for binary targets."""
    import torch
    from torchmetrics.functional.classification import binary_auroc

    # torchmetrics would apply a sigmoid to raw scores, so it receives their ranks, scaled to [0, 1).
    ranks = np.unique(scores, return_inverse=True)[1] / len(scores)
    return float(binary_auroc(torch.from_numpy(ranks), torch.from_numpy(y != 0).long()))
