"""Curves with confidence bands: the mean over seeds in each round, and its Student's t interval."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from fedsim.analysis.paired import LEVEL, t_quantile

Vector = npt.NDArray[np.float64]
Rounds = npt.NDArray[np.int64]


@dataclass(frozen=True)
class ConfidenceBand:
    """A mean curve over seeds with its confidence band.

    Each array has one entry per round. `count` is the number of seeds; where it is 1, `low` and `high` are NaN.
    """

    rounds: Vector
    mean: Vector
    low: Vector
    high: Vector
    count: npt.NDArray[np.int64]

    def clip_to_range(self, least: float, greatest: float) -> ConfidenceBand:
        """Return the band clipped to the range of its metric, for example to [0, 1] for an accuracy."""
        low, high = (np.clip(end, least, greatest) for end in (self.low, self.high))
        return replace(self, low=low, high=high)


def align_series(series: Sequence[tuple[Rounds, Vector]], *, ended: bool = True) -> tuple[Rounds, Vector]:
    """Align series on the union of their rounds. Returns the rounds (T,) and the values (seeds, T).

    Values are forward-filled, and NaN before a series starts. A run that stopped early thus keeps its last value, and
    the mean covers the same seeds in every round. Pass `ended=False` for runs in progress, to get NaN after the last
    value.

    >>> align_series([(np.array([0, 2]), np.array([1.0, 3.0])), (np.array([1]), np.array([5.0]))])[1].tolist()
    [[1.0, 1.0, 3.0], [nan, 5.0, 5.0]]
    """
    rounds = np.unique(np.concatenate([found for found, _ in series])) if series else np.zeros(0, np.int64)
    values = np.full((len(series), len(rounds)), np.nan)
    for row, (found, measured) in zip(values, series, strict=True):
        # `row` is a view: this writes into `values`
        row[:] = np.concatenate([[np.nan], measured])[np.searchsorted(found, rounds, side="right")]
        if not ended:
            row[rounds > max(found, default=0)] = np.nan
    return rounds, values


def downsample_by_mean(rounds: Rounds, values: Vector, places: int) -> tuple[Vector, Vector]:
    """Downsample rounds (T,) and values (seeds, T) by averaging them over at most `places` bins.

    >>> downsample_by_mean(np.array([1, 2, 3, 4]), np.array([[1.0, 3.0, 5.0, np.nan]]), 2)[1].tolist()
    [[2.0, 5.0]]
    """
    if len(rounds) <= places:
        return rounds.astype(np.float64), values
    starts = np.linspace(0, len(rounds), places + 1).astype(int)[:-1]
    there = np.isfinite(values)
    counts = np.add.reduceat(there, starts, axis=1, dtype=np.int64)
    sums = np.add.reduceat(np.where(there, values, 0.0), starts, axis=1)
    middles = np.add.reduceat(rounds, starts) / np.diff([*starts, len(rounds)])
    return middles, np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)


def compute_band(
    series: Sequence[tuple[Rounds, Vector]], *, places: int | None = None, level: float = LEVEL, ended: bool = True
) -> ConfidenceBand:
    """Return the band for one (rounds, values) series per seed, downsampled to `places` points if given.

    Non-finite values are ignored, and rounds without any value are dropped. If `ended` is true, a run that stopped
    early keeps its last value in later rounds. Pass False for runs in progress.

    >>> one = (np.array([0, 1]), np.array([1.0, 1.0]))
    >>> found = compute_band([one, (np.array([0, 1]), np.array([3.0, 1.0]))])
    >>> found.mean.tolist(), found.high.round(3).tolist()   # round 0: s = sqrt 2, t(1) = 12.706, half = 12.706
    ([2.0, 1.0], [14.706, 1.0])
    """
    rounds, values = align_series(series, ended=ended)
    middles, values = downsample_by_mean(rounds, values, places) if places else (rounds.astype(np.float64), values)
    there = np.isfinite(values)
    count = there.sum(axis=0)
    middles, values, there, count = (array[..., count > 0] for array in (middles, values, there, count))
    kept = np.where(there, values, 0.0)
    mean = kept.sum(axis=0) / count
    squares = np.where(there, (kept - mean) ** 2, 0.0).sum(axis=0)
    several = np.maximum(count - 1, 1)  # With one seed, the t quantile and hence the band are NaN.
    reach = np.array([t_quantile(int(n), level) for n in count])
    half = reach * np.sqrt(squares / several / count)
    return ConfidenceBand(middles, mean, mean - half, mean + half, count.astype(np.int64))
