"""Min-max downsampling of curves: select original points, including the extremes and both ends."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Indices = npt.NDArray[np.int64]


def select_downsampled_indices(values: npt.NDArray[np.float64], points: int) -> Indices:
    """Downsample a curve: return the indices of its first and last values and of the extremes in between.

    At most `points` indices are returned, or 4 if `points` is smaller.

    The interior is split into equal bins, and each bin keeps its minimum and maximum, so that no spike is lost. A bin
    without a finite value keeps its first point.

    >>> select_downsampled_indices(np.array([0.0, 1.0, 9.0, 1.0, 0.0, -7.0, 0.0, 5.0]), 4).tolist()
    [0, 2, 5, 7]
    """
    count = len(values)
    if count <= max(points, 4):
        return np.arange(count)
    bins = max(1, (points - 2) // 2)
    edges = np.linspace(1, count - 1, bins + 1).astype(np.int64)
    width = int(np.diff(edges).max())
    indices = np.minimum(
        edges[:-1, None] + np.arange(width), edges[1:, None] - 1
    )  # Short bins repeat their last index.
    rows = values[indices]
    non_finite = ~np.isfinite(rows)
    low = np.where(non_finite, np.inf, rows).argmin(axis=1)
    high = np.where(non_finite, -np.inf, rows).argmax(axis=1)
    row = np.arange(bins)
    chosen = np.concatenate([[0, count - 1], indices[row, low], indices[row, high]])
    return np.unique(chosen)
