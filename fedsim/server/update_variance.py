"""The norm of a round's update, and the variance of its clients' updates."""

from __future__ import annotations

from sys import float_info
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.column_blocks import compute_dot, start_dot
from fedsim.core.contracts import Vector
from fedsim.server.base import RoundResult


def compute_squared_norm(vector: npt.NDArray[np.float64]) -> float:
    """Return ||vector||^2.

    >>> compute_squared_norm(np.array([3.0, 4.0]))
    25.0
    """
    return compute_dot(vector, vector)


def square_mean_update(outcome: RoundResult, count: float) -> Any:
    """Begin to compute the squared norm of the mean update, which may be on a GPU."""
    assert outcome.cohort_sum is not None

    def to_mean(block: Vector) -> Vector:
        return (block if outcome.cohort_factor == 1 else block * outcome.cohort_factor) / count

    return start_dot(outcome.cohort_sum, outcome.cohort_sum, to_mean)


def measure_update_variance(outcome: RoundResult, count: float, mean_square: float | None = None) -> float:
    """Return the variance of the `count` updates of a round whose `cohort_sum` is known."""
    assert outcome.cohort_sum is not None
    if mean_square is None:
        mean_square = float(square_mean_update(outcome, count))
    squares = outcome.cohort.statistics["delta_square"]
    return compute_update_variance(count, squares, mean_square, len(outcome.cohort_sum))


def compute_update_variance(count: float, square_norms: float, square_of_mean: float, size: int) -> float:
    """Return the variance of updates of some size, from their number, their summed squares and their mean's square.

    For n updates delta_i, the variance (1/n) sum_i ||delta_i - mean||^2 equals sum_i ||delta_i||^2 / n - ||mean||^2.
    The two terms cancel when the updates agree, so a result below the rounding error of these sums is reported as 0.
    The variance of no updates is 0.

    >>> compute_update_variance(2, 0.0 + 4.0, 1.0, size=1)
    1.0
    """
    if count == 0:
        return 0.0
    mean_square = square_norms / count
    variance = mean_square - square_of_mean
    noise = (8 + count + size**0.5) * float_info.epsilon * mean_square
    return float(variance) if not variance <= noise else 0.0  # `not <=` preserves NaN, unlike `>`.
