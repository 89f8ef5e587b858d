"""The metric `c_index`: Harrell's concordance index, for survival models."""

from __future__ import annotations

from dataclasses import dataclass
from math import nan
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.task.loss import OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric, to_float_arrays

if TYPE_CHECKING:
    from torch import Tensor

Ints = npt.NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class CIndex(TaskMetric):
    """Harrell's concordance index: the share of comparable pairs in which the earlier event has the higher risk.

    An event is comparable with every later example of the test set, and with those censored at the same time. Equal
    risks count one half. The time is O(n log n).
    """

    kind: Literal["c_index"] = "c_index"
    meaning: ClassVar[str] = "Harrell's concordance index of the global model on the held-out split"
    better: ClassVar[Literal["higher", "lower"]] = "higher"
    largest_possible_value: ClassVar[float] = 1.0
    supported_output_kinds: ClassVar[tuple[OutputKind, ...]] = ("risk",)

    def measure(self, output: Tensor, y: Tensor) -> BatchStatistics:
        """Return one block of rows (risk, event, time)."""
        return (np.column_stack(to_float_arrays(output.reshape(len(y)), y)),)

    def add(self, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        """Collect the blocks. Only those of similar size are joined, so a row is copied O(log n) times."""
        blocks = [*one, *other]
        while len(blocks) > 1 and len(blocks[-2]) < 2 * len(blocks[-1]):
            blocks[-2:] = [np.concatenate(blocks[-2:])]
        return tuple(blocks)

    def value(self, totals: BatchStatistics) -> float:
        """Return the index, or NaN if no pair is comparable or a risk is NaN."""
        risk, event, time = np.concatenate(totals).T
        # Sorted by these keys, an event is comparable with exactly the examples that have a smaller key.
        keys = 2 * _rank(-time) + (event > 0)
        order = np.argsort(keys)
        keys = keys[order]
        ranks = _rank(risk)[order]
        is_event = event[order] > 0
        comparable = np.searchsorted(keys, keys[is_event])
        if not comparable.any() or np.isnan(risk).any():
            return nan
        lower, equal = _count_in_prefixes(ranks, comparable, ranks[is_event])
        return (lower + equal / 2) / int(comparable.sum())


def _rank(values: npt.NDArray[np.float64]) -> Ints:
    return np.unique(values, return_inverse=True)[1]


def _count_in_prefixes(values: Ints, ends: Ints, queries: Ints) -> tuple[int, int]:
    """Return how many of `values[:ends[i]]` are below `queries[i]` and how many equal it, summed over i.

    This is a wavelet matrix: each pass sorts the values stably by one bit, from the highest. The range of a query holds
    the values of its prefix that agree with it in all bits so far.

    >>> _count_in_prefixes(np.array([2, 0, 1, 0]), np.array([3]), np.array([1]))
    (1, 1)
    """
    starts = np.zeros_like(ends)
    lower = 0
    for bit in reversed(range(int(values.max()).bit_length())):
        is_zero = values & (1 << bit) == 0
        zeros = np.concatenate([[0], np.cumsum(is_zero)])
        has_bit = queries & (1 << bit) != 0
        zeros_at_start = zeros[starts]
        zeros_at_end = zeros[ends]
        lower += int((zeros_at_end - zeros_at_start) @ has_bit)
        starts = np.where(has_bit, zeros[-1] + starts - zeros_at_start, zeros_at_start)
        ends = np.where(has_bit, zeros[-1] + ends - zeros_at_end, zeros_at_end)
        values = np.concatenate([values[is_zero], values[~is_zero]])
    return lower, int((ends - starts).sum())
