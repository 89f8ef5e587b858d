"""What the metrics share that rank all examples by their scores, such as `auroc`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.rng import Mask
from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, are_outputs_class_scores, is_positive, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class RankingMetric(TaskMetric):
    """A metric that keeps the outputs of all examples until the evaluation ends."""

    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return a batch's outputs and targets as arrays."""
        if are_outputs_class_scores(output, y):
            return to_float_arrays(output, y)
        labels = y.where(y == IGNORE_INDEX, is_positive(y).to(y.dtype))
        return to_float_arrays(output.reshape(len(y), -1), labels.reshape(len(y), -1))

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Concatenate the outputs and the targets of two batches."""
        return tuple(np.concatenate(pair) for pair in zip(one, other, strict=True))


def split_one_vs_rest(output: Vector, y: Vector) -> Iterator[tuple[Vector, Mask]]:
    """Yield for each class or label the scores of the examples with a known target, and which of them are positive."""
    if output.ndim > y.ndim:
        # Apply softmax, because the logits of different examples are not comparable.
        powers = np.exp(output - output.max(axis=1, keepdims=True))
        y = y[:, None] == np.arange(output.shape[1])
        output = powers / powers.sum(axis=1, keepdims=True)
    for scores, labels in zip(output.T, y.T, strict=True):
        known = labels != IGNORE_INDEX
        yield scores[known], labels[known] != 0
