"""The base class of evaluation metrics, such as accuracy, which a scenario selects with `task.metrics`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from math import inf, nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.task.loss import OutputKind

if TYPE_CHECKING:
    from torch import Tensor

BatchStatistics = tuple[npt.NDArray[np.float64], ...]
"""The statistics that a metric computes from a batch, such as a sum and a count, as a tuple of arrays."""


@dataclass(frozen=True, kw_only=True)
class TaskMetric(ABC):
    """The base class of evaluation metrics. A metric accumulates statistics, such as sums and counts, over batches.

    A subclass is a frozen dataclass of the metric's options. Its method `measure` computes the statistics of a batch,
    `add` combines those of two batches, and `value` turns them into the final number. Import PyTorch only inside these
    methods, so that validating a scenario stays fast.

    Attributes
    ----------
    kind : the name that selects the metric in `task.metrics`.

    Examples
    --------
    >>> import torch
    >>> from fedsim.task.metrics.accuracy import Accuracy
    >>> metric = Accuracy()
    >>> metric.value(metric.measure(torch.tensor([[2.0, 1.0], [2.0, 1.0]]), torch.tensor([0, 1])))
    0.5
    """

    kind: str
    """The name of this metric."""

    meaning: ClassVar[str]
    """A one-line description of the metric for reports and the manual."""
    better: ClassVar[Literal["higher", "lower"] | None]
    """Whether higher or lower values of the metric are better, or None if neither is."""
    unit: ClassVar[str] = "1"
    """The metric's unit; 1 if it has none."""
    can_be_negative: ClassVar[bool] = False
    """Whether the metric can be negative."""
    largest_possible_value: ClassVar[float] = inf
    """The largest value that the metric can take, such as 1 for accuracy."""
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]]
    """The kinds of model output that the metric applies to."""

    @property
    def name(self) -> str:
        """The metric's name. Its values are reported as `test_<name>`."""
        return self.kind

    @property
    def formatted_description(self) -> str:
        """A one-line description of the metric that includes the values of its options."""
        return self.meaning

    @abstractmethod
    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return the statistics of one batch, such as a sum and a count, from which the metric is computed.

        The arguments are scores (examples, classes) and labels (examples,), or outputs and targets of one shape.
        """

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Merge the statistics, such as sums and counts, that a metric collected on two batches.

        By default, the statistics are added elementwise.
        """
        return tuple(a + b for a, b in zip(one, other, strict=True))

    def add_all(self, batches: Sequence[BatchStatistics]) -> BatchStatistics:
        """Merge the statistics of one or more batches, in order."""
        return reduce(self.add, batches)

    @abstractmethod
    def value(self, totals: BatchStatistics) -> float:
        """Compute the metric's final value from the statistics, such as sums and counts, of all evaluated batches."""


@dataclass(frozen=True, kw_only=True)
class MeanMetric(TaskMetric):
    """The base class of metrics that are an average, such as accuracy. `measure` returns a sum and a count."""

    def value(self, totals: BatchStatistics) -> float:
        """Return the metric's average: the sum over all batches divided by the count."""
        total, count = totals
        return float(total / count) if count else nan


def concatenate_statistics(batches: Sequence[BatchStatistics]) -> BatchStatistics:
    """Join statistics with a row for each example at once. Joining them in turn would take quadratic time."""
    return tuple(np.concatenate(arrays) for arrays in zip(*batches, strict=True))


def are_outputs_class_scores(output: Tensor, y: Tensor) -> bool:
    """Return whether model outputs hold one score per class, as opposed to one value per target."""
    return output.ndim == y.ndim + 1


def predict_labels(output: Tensor, y: Tensor) -> Tensor:
    """Return the predicted labels: the class with the highest score, or 1 where a binary logit is positive."""
    return output.argmax(dim=-1) if are_outputs_class_scores(output, y) else (output > 0).to(y.dtype)


def is_positive(y: Tensor) -> Tensor:
    """Return which binary targets count as 1. A soft target does if it exceeds 0.5."""
    return y > 0.5


def to_float_arrays(*values: float | Sequence[float] | Tensor) -> BatchStatistics:
    """Convert each argument, a number or a tensor, to a float64 array, the format of a metric's batch statistics."""
    return tuple(
        np.asarray(value.detach().cpu() if hasattr(value, "detach") else value, np.float64) for value in values
    )
