"""The *tuning margin*: an allowance for what more tuning could still gain a method, computed from its trials.

A point's scores are one per seed, the k-th for seed k. Higher is better, and NaN means that the run diverged or failed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import inf, isclose, isfinite, isnan, nan, sqrt
from statistics import fmean
from typing import Generic, TypeVar

import numpy as np
import numpy.typing as npt

P = TypeVar("P", bound=Hashable)
DRAWS = 400
STEP_QUANTILES = 1 / 3, 2 / 3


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
    scores: Mapping[P, Sequence[float]],
    choice: P,
    list_neighbors: Callable[[P], Iterable[P]],
    perfect: float = inf,
    max_step: float = inf,
) -> float | None:
    """Return the mean lead of the best point over the choice, in draws of every point's true score. None is unknown.

    A tried point is drawn as its mean plus its noise. An untried neighbor of a tried point is drawn as its best tried
    neighbor plus a normal deviate of a *step*, which is a difference between adjacent points near the choice.

    If the choice itself has untried neighbors, the search was cut off while it could still climb. Those neighbors, and
    their own, therefore get a large step. All others get a small one, or a nearby cliff would hide every lead.
    `max_step` limits the small step.

    A plateau, on which the choice and its neighbors score alike, says nothing about what lies beyond it, unless that
    score is `perfect`.
    """
    draws = _draw_scores(scores, choice, list_neighbors, perfect, max_step)
    if draws is None:
        return None
    return float(np.mean(np.max([*draws.values()], axis=0) - draws[choice]))


def split_margin(
    scores: Mapping[P, Sequence[float]],
    choice: P,
    list_neighbors: Callable[[P], Iterable[P]],
    perfect: float = inf,
    max_step: float = inf,
) -> dict[P, float] | None:
    """Return each point's part of `estimate_margin`: its lead over the choice in the draws that it wins."""
    draws = _draw_scores(scores, choice, list_neighbors, perfect, max_step)
    if draws is None:
        return None
    leads = np.array([*draws.values()]) - draws[choice]
    parts = np.bincount(leads.argmax(axis=0), leads.max(axis=0), minlength=len(draws)) / DRAWS
    return dict(zip(draws, parts.tolist(), strict=True))


def _draw_scores(
    scores: Mapping[P, Sequence[float]],
    choice: P,
    list_neighbors: Callable[[P], Iterable[P]],
    perfect: float,
    max_step: float,
) -> dict[P, npt.NDArray[np.float64]] | None:
    fit = fit_scores(scores)
    if choice not in fit.means:
        return None
    neighbors = {point: list(list_neighbors(point)) for point in fit.means}
    if not (steps := _list_steps(fit.means, choice, neighbors)):
        return None
    score = fit.means[choice]
    # The fit rounds, so equal scores can have means that differ.
    is_plateau = isclose(score, score + max(steps), rel_tol=1e-12)
    if is_plateau and score < perfect:
        return None
    small, large = np.quantile(steps, STEP_QUANTILES)
    noise = large / sqrt(2) if isnan(fit.noise) else fit.noise
    # Unlike a Generator, a RandomState keeps its stream in every version of NumPy.
    generator = np.random.RandomState(0)
    best_first = sorted(fit.means, key=fit.means.__getitem__, reverse=True)
    draws = {point: generator.normal(fit.means[point], noise / sqrt(len(scores[point])), DRAWS) for point in best_first}

    def draw_untried(source: P, points: Iterable[P], step: float) -> list[P]:
        untried = [point for point in points if point not in scores and point not in draws]
        draws.update({point: draws[source] + generator.normal(0, step, DRAWS) for point in untried})
        return untried

    beside_choice = []
    for point in best_first:
        if point == choice:
            beside_choice = draw_untried(point, neighbors[point], large)
        else:
            draw_untried(point, neighbors[point], min(small, max_step))
    for point in beside_choice:
        draw_untried(point, list_neighbors(point), large)
    return draws


def _list_steps(means: Mapping[P, float], choice: P, neighbors: Mapping[P, Sequence[P]]) -> list[float]:
    """Return the differences between adjacent points among the choice and its neighbors."""
    near = [point for point in (choice, *neighbors[choice]) if point in means]
    steps = [abs(means[a] - means[b]) for a, b in combinations(near, 2) if b in neighbors[a] or a in neighbors[b]]
    # A coarse search has only points that are two steps away.
    far = (point for point in means if point != choice and {*neighbors[point]} & {*neighbors[choice]})
    return steps or [abs(means[point] - means[choice]) / 2 for point in far]
