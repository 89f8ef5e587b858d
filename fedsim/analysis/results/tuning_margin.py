"""The *tuning margin*: an allowance for what more tuning could still gain a method, computed from its trials.

A point's scores are one per seed, the k-th for seed k. Higher is better, and NaN means that the run diverged or failed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import isfinite, isnan, nan, sqrt
from statistics import fmean, median
from typing import Generic, TypeVar

import numpy as np

P = TypeVar("P", bound=Hashable)
DRAWS = 400


@dataclass(frozen=True)
class Fit(Generic[P]):
    """Each point's mean without the effects of its seeds, and the standard deviation of the noise, or NaN."""

    means: Mapping[P, float]
    noise: float


def fit_scores(scores: Mapping[P, Sequence[float]]) -> Fit[P]:
    """Fit score = point + seed + noise by least squares, to the points whose runs all finished.

    A point with seed k has all earlier seeds, so one pass over the seeds gives the exact solution.

    >>> fit_scores({"a": [1.0, 3.0], "b": [2.0, 6.0], "c": [1.75], "d": [5.0, nan]})
    Fit(means={'a': 0.5, 'b': 2.5, 'c': 1.75}, noise=1.0)
    """
    means = {point: seeds[0] for point, seeds in scores.items() if all(map(isfinite, seeds))}
    squares = 0.0
    freedom = 0
    for seed in range(1, max((len(scores[point]) for point in means), default=0)):
        gaps = {point: scores[point][seed] - mean for point, mean in means.items() if len(scores[point]) > seed}
        effect = fmean(gaps.values())
        for point, gap in gaps.items():
            means[point] += (gap - effect) / (seed + 1)
            squares += (gap - effect) ** 2 * seed / (seed + 1)
        freedom += len(gaps) - 1
    return Fit(means, sqrt(squares / freedom) if freedom else nan)


def estimate_margin(
    scores: Mapping[P, Sequence[float]], choice: P, list_neighbors: Callable[[P], Iterable[P]]
) -> float | None:
    """Return the mean lead of the best point over the choice, in draws of every point's true score. None is unknown.

    A tried point is drawn as its mean plus its noise. An untried neighbor of a tried point is drawn as its best tried
    neighbor plus a normal deviate of one *step*, the typical difference between adjacent points near the choice.
    """
    fit = fit_scores(scores)
    if choice not in fit.means:
        return None
    neighbors = {point: list(list_neighbors(point)) for point in fit.means}
    step = _measure_step(fit.means, choice, neighbors)
    if isnan(step):
        return None
    noise = step / sqrt(2) if isnan(fit.noise) else fit.noise
    # Unlike a Generator, a RandomState keeps its stream in every version of NumPy.
    generator = np.random.RandomState(0)
    draws: dict[P, np.typing.NDArray[np.float64]] = {}
    best_first = sorted(fit.means, key=fit.means.__getitem__, reverse=True)
    for point in best_first:
        draws[point] = generator.normal(fit.means[point], noise / sqrt(len(scores[point])), DRAWS)
    for point in best_first:
        for neighbor in neighbors[point]:
            if neighbor not in scores and neighbor not in draws:
                draws[neighbor] = draws[point] + generator.normal(0, step, DRAWS)
    return float(np.mean(np.max([*draws.values()], axis=0) - draws[choice]))


def _measure_step(means: Mapping[P, float], choice: P, neighbors: Mapping[P, Sequence[P]]) -> float:
    """Return the median difference between adjacent points among the choice and its neighbors, or NaN."""
    near = [point for point in (choice, *neighbors[choice]) if point in means]
    steps = [abs(means[a] - means[b]) for a, b in combinations(near, 2) if b in neighbors[a] or a in neighbors[b]]
    if not steps:
        # A coarse search has only points that are two steps away.
        far = (point for point in means if point != choice and {*neighbors[point]} & {*neighbors[choice]})
        steps = [abs(means[point] - means[choice]) / 2 for point in far]
    return median(steps) if steps else nan
