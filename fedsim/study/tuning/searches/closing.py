"""The climb of `tune.until`, `budget: auto` and `tune.momentum`: it spends its runs on closing the tuning margin.

It walks, tries the leader's neighbors and measures the noise as its `climb` does. It then ends if the margin is at most
`until`. Otherwise it trains the points that add most to the margin, whether they are new or need a further seed.

Two rules keep the margin from staying open for ever:

- A cliff shows what a step can lose, and not what it can gain. It therefore sets no step of the margin.
- Once halving a number has made little difference, that number is not halved again.

`until` and the budget only end the sequence, so a smaller `until` or a larger budget repeats no run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isfinite, isnan
from operator import itemgetter
from typing import Literal

from fedsim.analysis.results.tuning_margin import Fit, fit_scores, split_margin
from fedsim.analysis.tuning import AT_CAP, BESIDE_CLIFF, CLOSED, NOISY, PLATEAU
from fedsim.study.tuning.searches.climb import BATCH, MAX_SEEDS, Climb, list_promising, list_rivals, rank_means
from fedsim.study.tuning.searches.search import Conclusion, Search
from fedsim.study.tuning.searches.space import FINE, Point, Scale, Scores, Space, take_new

POINT = 0.01
SHARE_OF_GAIN = 0.015
SHARE_OF_REST = 0.05
CLIFF = 1.5
"""A difference of more than this many small gains between two neighbors is a cliff."""


@dataclass(frozen=True)
class Closing(Search):
    """The climb that ends at the margin `until`. `auto` stands for a small gain, and None for no margin."""

    until: float | Literal["auto"] | None = "auto"
    climb: Climb = field(default_factory=Climb, compare=False)
    late_evaluations = Climb.late_evaluations

    @property
    def name(self) -> str:
        return self.climb.name

    def score(self, late: Sequence[float], scale: Scale) -> float:
        return self.climb.score(late, scale)

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        if not scores:
            return self.climb.propose(space, scores, budget, scale)
        left = budget - sum(map(len, scores.values()))
        return self._continue(space, scores, scale)[:left]

    def _continue(self, space: Space, scores: Scores, scale: Scale) -> list[Point]:
        """Return the next batch, whatever is left of the budget."""
        scores = self.climb.screen(scores, scale)
        fit = fit_scores(scores)
        leader = rank_means(scores, fit)[0]
        small = measure_small_gain(scale, fit)
        if points := take_new(space, scores, self.climb.walk(space, scores, scale), BATCH):
            return points
        space = self.climb.shape(_stop_idle_halving(space, scores, fit, small), scores, scale)
        if points := take_new(space, scores, list_promising(space, scores, fit), BATCH):
            return points
        if points := self.climb.list_further(space, scores, fit, scale):
            return points
        if points := _try_without_momentum(space, scores, leader):
            return points
        if isnan(fit.noise):
            return list_rivals(scores, fit)
        # One lucky seed must not end the search.
        if len(scores[leader]) == 1:
            return [leader]
        shares = split_margin(scores, leader, space.list_near, scale.perfect, CLIFF * small)
        if shares is None:
            return self.climb.propose(space, scores, MAX_SEEDS * (len(scores) + 1), scale)
        if not self._is_closed(sum(shares.values()), small) and (
            points := _list_largest_shares(scores, shares, leader)
        ):
            return points
        return self.climb.list_doubtful(space, scores, fit, scale)

    def _is_closed(self, margin: float, small: float) -> bool:
        if self.until is None:
            return False
        return margin <= (small if self.until == "auto" else self.until)

    def conclude(self, space: Space, scores: Scores, scale: Scale) -> Conclusion:
        scores = self.climb.screen(scores, scale)
        fit = fit_scores(scores)
        small = measure_small_gain(scale, fit)
        conclusion = self.climb.conclude(_stop_idle_halving(space, scores, fit, small), scores, scale)
        margin = self.measure_margin(space, scores, conclusion.choice, scale)
        # Only the cap keeps a single point from having a margin.
        could_close = margin is not None or len(scores) == 1
        if could_close and self._continue(space, scores, scale):
            ending = AT_CAP
        elif margin is None:
            ending = PLATEAU
        elif self.until is None or self._is_closed(margin, small):
            ending = CLOSED
        elif self._is_closed_but_for_risk(space, scores, scale):
            ending = BESIDE_CLIFF
        else:
            ending = NOISY
        return replace(conclusion, ending=ending)

    def _is_closed_but_for_risk(self, space: Space, scores: Scores, scale: Scale) -> bool:
        fit = fit_scores(scores)
        margin = Closing(self.until).measure_margin(space, scores, rank_means(scores, fit)[0], scale)
        return margin is not None and self._is_closed(margin, measure_small_gain(scale, fit))

    def measure_margin(self, space: Space, scores: Scores, choice: Point, scale: Scale) -> float | None:
        scores = self.climb.screen(scores, scale)
        fit = fit_scores(scores)
        small = measure_small_gain(scale, fit)
        space = _stop_idle_halving(space, scores, fit, small)
        return self.climb.measure_margin(space, scores, choice, scale, CLIFF * small)


def measure_small_gain(scale: Scale, fit: Fit[Point]) -> float:
    """Return the gain that is not worth more runs: a point of accuracy, or its like in another unit.

    Raw targets give an untrained model a huge error, so the leader's gain alone would be no guide.

    >>> measure_small_gain(Scale(0.1, 1.0), Fit({(1.0,): 0.6}, 0.0))
    0.01
    >>> measure_small_gain(Scale(-9000.0, 0.0), Fit({(1.0,): -20.0}, 0.0))
    1.0
    """
    if scale.perfect == 1:
        return POINT
    best = max(fit.means.values(), default=0.0)
    # The seeds' effects can lift a fitted mean beyond a perfect score.
    rest = abs(scale.perfect - best) if isfinite(scale.perfect) else abs(best)
    gain = best - scale.untrained
    if isnan(gain) or gain <= 0:
        return SHARE_OF_GAIN * rest
    return min(SHARE_OF_GAIN * gain, SHARE_OF_REST * rest)


def _list_largest_shares(scores: Scores, shares: Mapping[Point, float], leader: Point) -> list[Point]:
    ranked = sorted((point for point in shares if shares[point] > 0), key=shares.__getitem__, reverse=True)
    points = [point for point in ranked if len(scores.get(point, ())) < MAX_SEEDS][:BATCH]
    # A seed that the leader lacks would show only that seed's effect.
    if points and len(scores.get(points[0], ())) >= len(scores[leader]):
        return [points[0], leader]
    return points


def _try_without_momentum(space: Space, scores: Scores, leader: Point) -> list[Point]:
    """Return the leader's step without momentum, if all trials had some. A valley may lie between the two."""
    for k in space.find_axes("momentum"):
        if all(point[k] > 0 for point in scores):
            point = leader
            while point[k] > 0:
                point = min(space.list_along_horizon(point), key=itemgetter(k))
            return take_new(space, scores, [point], 1)
    return []


def _stop_idle_halving(space: Space, scores: Scores, fit: Fit[Point], small: float) -> Space:
    """Return the space without the values below a number's smallest, if the halving that led there did little.

    Near zero, a score is about linear in the number, so all further halvings together would do as much as that one.
    """
    axes = list(space.axes)
    ranked = [point for point in rank_means(scores, fit) if point in fit.means]
    for k in space.find_axes("number"):
        lowest = min(point[k] for point in scores)
        pairs = ((point, space.move(point, {k: FINE})) for point in ranked if point[k] == lowest)
        changes = [fit.means[point] - fit.means[before] for point, before in pairs if before in fit.means]
        if lowest < min(axes[k].starts) and changes and abs(changes[0]) < small:
            axes[k] = replace(axes[k], low=lowest, includes_low=True)
    return replace(space, axes=axes)
