"""What the metrics share that rank all examples by their scores, such as `auroc`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fedsim.core.column_blocks import BLOCK
from fedsim.core.contracts import Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.rng import Mask
from fedsim.task.loss import OutputKind
from fedsim.task.metric import (
    BatchStatistics,
    TaskMetric,
    are_outputs_class_scores,
    concatenate_statistics,
    is_positive,
)

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class RankingMetric(TaskMetric):
    """A metric that keeps the outputs of all examples until the evaluation ends."""

    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("classes", "yes or no")

    def measure(self, output: Tensor, y: Tensor, *, needs_softmax: bool = True) -> BatchStatistics:
        """Return a batch's outputs and targets, and whether the scores of classes are logits."""
        if not are_outputs_class_scores(output, y):
            labels = y.where(y == IGNORE_INDEX, is_positive(y).to(y.dtype))
            output = output.reshape(len(y), -1)
            y = labels.reshape(len(y), -1).char()
        # float64 would double the memory.
        scores = output if output.element_size() > 4 else output.float()
        return scores.numpy(force=True).copy(), y.numpy(force=True).copy(), np.full(1, float(needs_softmax))

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        return concatenate_statistics((one, other))

    def add_all(self, batches: Sequence[BatchStatistics]) -> BatchStatistics:
        return concatenate_statistics(batches)


def split_one_vs_rest(totals: BatchStatistics) -> Iterator[tuple[Vector, Mask]]:
    """Yield for each class or label the scores of the examples with a known target, and which of them are positive."""
    output, y, needs_softmax = totals
    if output.ndim == y.ndim:
        for scores, labels in zip(output.T, y.T, strict=True):
            known = labels != IGNORE_INDEX
            yield scores[known], labels[known] != 0
        return
    # The logits of different examples are not comparable.
    for label, scores in enumerate(_iterate_probabilities(output) if needs_softmax.any() else output.T):
        yield scores, y == label


def _iterate_probabilities(logits: Vector) -> Iterator[Vector]:
    """Yield the columns of the softmax in float64, without holding all of them."""
    largest = logits.max(axis=1).astype(np.float64)
    sums = np.empty(len(logits))
    size = max(1, BLOCK // logits.shape[1])
    for first in range(0, len(logits), size):
        rows = slice(first, first + size)
        sums[rows] = np.exp(logits[rows] - largest[rows, None]).sum(axis=1)
    for column in logits.T:
        yield np.exp(column - largest) / sums
