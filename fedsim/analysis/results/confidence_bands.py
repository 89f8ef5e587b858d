"""Curves with bands: the mean over seeds in each round, and its confidence interval, standard deviation or range."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, compute_t_critical_value

Vector = npt.NDArray[np.float64]
Rounds = npt.NDArray[np.int64]
BAND_NAMES = {
    "ci": f"{CONFIDENCE_LEVEL:.0%} confidence interval",
    "sd": "± standard deviation",
    "range": "range",
    "quartiles": "quartiles",
}
MIN_SEEDS_FOR_INTERVAL = 4
"""With fewer seeds, a t interval is so wide that it hides the curves."""


@dataclass(frozen=True)
class ConfidenceBand:
    """A metric's curve over rounds, averaged over seeds, with the lower and upper limits of its confidence interval.

    Each array has one entry per round. `count` is the number of seeds. Where it is 1, `low` and `high` are NaN.
    """

    rounds: Vector
    mean: Vector
    low: Vector
    high: Vector
    count: npt.NDArray[np.int64]
    kind: str = "ci"
    """What the limits are: `ci`, `sd`, `range`, `quartiles` or `none`."""

    def clip_to_range(self, minimum: float, maximum: float) -> ConfidenceBand:
        """Return a copy whose confidence limits are clipped to a range, for example to [0, 1] for an accuracy."""
        # A loss is clipped at 0, unless it is of a kind that can be negative.
        if (self.mean < minimum).any():
            minimum = -np.inf
        low, high = (np.clip(end, minimum, maximum) for end in (self.low, self.high))
        return replace(self, low=low, high=high)


def choose_band(seeds: int) -> str:
    """Return the default kind of band for a number of seeds."""
    return "ci" if seeds >= MIN_SEEDS_FOR_INTERVAL else "range"


def describe_bands(curves: Iterable[ConfidenceBand]) -> str:
    """Return a caption that names the band of these curves, or an empty string if each has one seed."""
    drawn = [curve for curve in curves if len(curve.count)]
    averaged = [curve for curve in drawn if (curve.count > 1).any()]
    if not averaged:
        return ""
    counts = sorted({int(curve.count.max()) for curve in drawn})
    seeds = str(counts[0]) if len(counts) == 1 else f"up to {counts[-1]}"
    band = BAND_NAMES.get(averaged[0].kind)
    return f"mean over {seeds} seeds" + (f"; band: {band}" if band else "")


def align_curves_by_round(
    series: Sequence[tuple[Rounds, Vector]], *, is_finished: bool = True
) -> tuple[Rounds, Vector]:
    """Put the metric curves of several seeds on one common list of rounds.

    Returns the T common rounds, and the values as an array of shape (seeds, T). A curve is NaN before its first
    measurement, and repeats its previous value in rounds without a measurement. A run that stopped early thus keeps its
    last value, so a mean over seeds covers the same seeds in every round. For runs in progress, pass
    `is_finished=False` to get NaN after the last measurement instead.

    >>> align_curves_by_round([(np.array([0, 2]), np.array([1.0, 3.0])), (np.array([1]), np.array([5.0]))])[1].tolist()
    [[1.0, 1.0, 3.0], [nan, 5.0, 5.0]]
    """
    rounds = np.unique(np.concatenate([seed_rounds for seed_rounds, _ in series])) if series else np.zeros(0, np.int64)
    values = np.full((len(series), len(rounds)), np.nan)
    for row, (seed_rounds, measured) in zip(values, series, strict=True):
        # `row` is a view, so this writes into `values`.
        row[:] = np.concatenate([[np.nan], measured])[np.searchsorted(seed_rounds, rounds, side="right")]
        if not is_finished:
            row[rounds > max(seed_rounds, default=0)] = np.nan
    return rounds, values


def downsample_by_mean(rounds: Rounds, values: Vector, max_points: int) -> tuple[Vector, Vector]:
    """Downsample rounds (T,) and values (seeds, T) by averaging them over at most `max_points` bins.

    >>> downsample_by_mean(np.array([1, 2, 3, 4]), np.array([[1.0, 3.0, 5.0, np.nan]]), 2)[1].tolist()
    [[2.0, 5.0]]
    """
    if len(rounds) <= max_points:
        return rounds.astype(np.float64), values
    starts = np.linspace(0, len(rounds), max_points + 1).astype(int)[:-1]
    finite = np.isfinite(values)
    counts = np.add.reduceat(finite, starts, axis=1, dtype=np.int64)
    sums = np.add.reduceat(np.where(finite, values, 0.0), starts, axis=1)
    middles = np.add.reduceat(rounds, starts) / np.diff([*starts, len(rounds)])
    return middles, np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)


def compute_confidence_band(
    series: Sequence[tuple[Rounds, Vector]],
    *,
    max_points: int | None = None,
    level: float = CONFIDENCE_LEVEL,
    is_finished: bool = True,
    kind: str = "ci",
    keep_last: bool = False,
) -> ConfidenceBand:
    """Return the mean curve and its confidence band, given one (rounds, values) pair of arrays per seed.

    The curve is downsampled to `max_points` points if that is given. Non-finite values are ignored, and rounds without
    any value are dropped. A run that stopped early keeps its last value in later rounds, unless `is_finished` is False.
    With `keep_last`, downsampling leaves the last point as it is.

    >>> one = (np.array([0, 1]), np.array([1.0, 1.0]))
    >>> found = compute_confidence_band([one, (np.array([0, 1]), np.array([3.0, 1.0]))])
    >>> found.mean.tolist(), found.high.round(3).tolist()   # round 0: s = sqrt 2, t(1) = 12.706, half = 12.706
    ([2.0, 1.0], [14.706, 1.0])
    """
    rounds, values = align_curves_by_round(series, is_finished=is_finished)
    if keep_last and max_points and len(rounds) > max_points:
        middles, means = downsample_by_mean(rounds[:-1], values[:, :-1], max_points - 1)
        middles = np.append(middles, rounds[-1])
        values = np.hstack([means, values[:, -1:]])
    else:
        middles, values = downsample_by_mean(rounds, values, max_points or len(rounds))
    finite = np.isfinite(values)
    count = finite.sum(axis=0)
    middles, values, finite, count = (array[..., count > 0] for array in (middles, values, finite, count))
    filled = np.where(finite, values, 0.0)
    mean = filled.sum(axis=0) / count
    squares = np.where(finite, (filled - mean) ** 2, 0.0).sum(axis=0)
    degrees_of_freedom = np.maximum(count - 1, 1)
    if kind == "range":
        low = np.where(finite, values, np.inf).min(axis=0, initial=np.inf)
        high = np.where(finite, values, -np.inf).max(axis=0, initial=-np.inf)
    elif kind == "quartiles" and len(count):
        ordered = np.sort(np.where(finite, values, np.inf), axis=0)
        # Rounding outward gives the range of up to four seeds.
        skipped = (count - 1) // 4
        columns = np.arange(len(count))
        low = ordered[skipped, columns]
        high = ordered[count - 1 - skipped, columns]
    else:
        half_width = np.sqrt(squares / degrees_of_freedom)
        if kind == "ci":
            quantiles = np.array([compute_t_critical_value(n, level) for n in range(len(series) + 1)])[count]
            half_width = quantiles * np.sqrt(squares / degrees_of_freedom / count)
        low = mean - half_width
        high = mean + half_width
    has_band = (count > 1) & (kind != "none")
    low, high = (np.where(has_band, end, np.nan) for end in (low, high))
    return ConfidenceBand(middles, mean, low, high, count.astype(np.int64), kind)


def compute_band_at(x: Vector, seeds: Iterable[Vector], kind: str) -> ConfidenceBand:
    """Return the mean curve and its band, given each seed's values at the same positions `x`."""
    band = compute_confidence_band([(np.arange(len(x)), values) for values in seeds], kind=kind)
    return replace(band, rounds=x[band.rounds.astype(np.int64)])
