"""`tune.search: climb`: move to better neighbors, and repeat only what the noise cannot separate.

The *leader* has the best mean after the seeds' effects are removed, whatever its number of seeds. The start has no
privilege. Each batch comes from the first stage that has something left to try:

1. Walk along the first rate in factors of 4, until the best point has a tried point on both sides.
2. Try the leader's near neighbors, first those beside the best of the other points.
3. Give one more seed to the leader and to the points that trail it by less than a standard error.
4. Look further along the leader's ridge, with one rate divided by 4 and the other multiplied by 4, and then around the
   runners-up.

A score is fitted as the sum of a point's mean, a seed's effect and noise, which a second seed of the best three points
measures. As long as no trial learns, the search tries client rates up to 256 times smaller and larger, and then server
rates.

The budget only ends this sequence, so a larger budget repeats no run. No threshold depends on the unit of the scores.

The records of cards replay this search, so its trials must stay as they are. `careful.py` overrides some of its stages.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf, isfinite, isnan, sqrt
from statistics import fmean

from fedsim.analysis.results.tuning_margin import Fit, estimate_margin, fit_scores
from fedsim.study.tuning.searches.search import Conclusion, Search
from fedsim.study.tuning.searches.space import CHANCE, COARSE, REACH, WEAK, Point, Scale, Scores, Space, take_new

BATCH = 2
"""The new points in a batch. It is fixed, because the number of cores must not change the search."""
MAX_SEEDS = 4
MAX_RIVALS = 4


class Climb(Search):
    """The climb."""

    late_evaluations = 5

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        left = budget - sum(map(len, scores.values()))
        if not scores:
            return self._begin(space, left)
        scores = self.screen(scores, scale)
        room = min(BATCH, left)
        if points := take_new(space, scores, self.walk(space, scores, scale), room):
            return points
        space = self.shape(space, scores, scale)
        fit = fit_scores(scores)
        return (
            take_new(space, scores, list_promising(space, scores, fit), room)
            or self.list_further(space, scores, fit, scale)[:left]
            or list_rivals(scores, fit)[:left]
            or self.list_doubtful(space, scores, fit, scale)[:left]
            or take_new(space, scores, _look_further(space, scores, fit, scale), room)
        )

    def conclude(self, space: Space, scores: Scores, scale: Scale) -> Conclusion:
        scores = self.screen(scores, scale)
        return self.mark(space, scores, self.choose(self.shape(space, scores, scale), scores, scale))

    def measure_margin(
        self, space: Space, scores: Scores, choice: Point, scale: Scale, max_step: float = inf
    ) -> float | None:
        return estimate_margin(scores, choice, self.shape(space, scores, scale).list_near, scale.perfect, max_step)

    def _begin(self, space: Space, budget: int) -> list[Point]:
        start, *others = space.grid
        if others:
            return space.grid
        steps = [space.move(start, {k: factor}) for k in self.order_rates(space)[:1] for factor in (1 / COARSE, COARSE)]
        return take_new(space, {}, [start, *steps, *space.list_near(start)], min(1 + BATCH, budget))

    def screen(self, scores: Scores, scale: Scale) -> Scores:
        """Return the scores, with NaN for those that rule their point out."""
        return scores

    def order_rates(self, space: Space) -> list[int]:
        """Return the axes of the rates, in the order in which the walk takes them."""
        return space.find_axes("rate")

    def walk(self, space: Space, scores: Scores, scale: Scale) -> Iterator[Point]:
        """Yield the next points at the open ends of the first rate. If no value of it learns, take the second."""
        rates = space.find_axes("rate")
        first = {point: seeds[0] if isfinite(seeds[0]) else -inf for point, seeds in scores.items()}
        if max(first.values()) == -inf:
            yield from (space.move(min(scores), dict.fromkeys(axes, 1 / COARSE)) for axes in (rates[:1], rates))
            return
        start = max(space.grid, key=lambda point: first.get(point, -inf))
        if first.get(start, -inf) == -inf:
            start = next(point for point in scores if first[point] > -inf)
        progress = scale.measure_progress(max(first.values()))
        for axis in rates:
            line = [point for point in scores if (*point[:axis], start[axis], *point[axis + 1 :]) == start]
            best = max(line, key=first.__getitem__)
            low = min(line)
            high = max(line)
            # Scores at chance show no direction, so the walk goes both ways.
            is_lost = progress < (CHANCE if best in (low, high) else WEAK)
            has_exploded = scale.measure_progress(first[high]) < -WEAK
            ends = []
            if not has_exploded and (best == high or (is_lost and high[axis] < start[axis] * REACH)):
                ends.append(space.move(high, {axis: COARSE}))
            if best == low or (is_lost and low[axis] > start[axis] / REACH):
                ends.append(space.move(low, {axis: 1 / COARSE}))
            yield from ends
            may_have_learned = isnan(progress) or progress >= CHANCE
            if ends or may_have_learned:
                return

    def shape(self, space: Space, scores: Scores, scale: Scale) -> Space:
        """Return the space of the stages after the walk."""
        return space

    def list_further(self, space: Space, scores: Scores, fit: Fit[Point], scale: Scale) -> list[Point]:
        """Return the new points to try after the leader's neighbors."""
        return []

    def list_doubtful(self, space: Space, scores: Scores, fit: Fit[Point], scale: Scale) -> list[Point]:
        """Return the points that need a further seed before the leader can be chosen."""
        return []

    def choose(self, space: Space, scores: Scores, scale: Scale) -> Point:
        """Return the choice."""
        return rank_means(scores, fit_scores(scores))[0]


def rank_means(scores: Scores, fit: Fit[Point]) -> list[Point]:
    """Return the points, the best first. A tie goes to the earlier point, or the leader would drift on a plateau."""
    return sorted(scores, key=lambda point: fit.means.get(point, -inf), reverse=True)


def list_promising(space: Space, scores: Scores, fit: Fit[Point]) -> list[Point]:
    """Return the leader's untried neighbors, by the mean score of their own. One in unknown territory comes first."""
    leader = rank_means(scores, fit)[0]
    worst = min(fit.means.values(), default=0.0)
    # Validating an untried point would build its scenario.
    tried = replace(space, is_valid=scores.__contains__)

    def guess(point: Point) -> float:
        known = [fit.means.get(other, worst) for other in tried.list_near(point) if other != leader]
        return fmean(known) if known else inf

    return sorted((point for point in space.list_near(leader) if point not in scores), key=guess, reverse=True)


def list_rivals(scores: Scores, fit: Fit[Point]) -> list[Point]:
    """Return those with the fewest seeds among the points that the noise cannot separate from the leader."""
    ranked = [point for point in rank_means(scores, fit) if point in fit.means]

    def is_close(point: Point) -> bool:
        error = fit.noise * sqrt(1 / len(scores[point]) + 1 / len(scores[ranked[0]]))
        return fit.means[ranked[0]] - fit.means[point] < error

    # The first repeats measure the noise.
    rivals = ranked[:3] if isnan(fit.noise) else [*filter(is_close, ranked)][:MAX_RIVALS]
    if len(rivals) < 2:
        return []
    fewest = min(len(scores[point]) for point in rivals)
    return [point for point in rivals if len(scores[point]) == fewest < MAX_SEEDS]


def _look_further(space: Space, scores: Scores, fit: Fit[Point], scale: Scale) -> Iterator[Point]:
    """Yield points that are worth a spare run. The neighbors of a point that hardly learned are not."""
    leader, *others = rank_means(scores, fit)
    yield from space.list_along_ridge(leader, COARSE)
    best = scale.measure_progress(fit.means.get(leader, -inf))
    for point in others:
        is_hopeless = point not in fit.means or (best > 0 and scale.measure_progress(fit.means[point]) < best / 2)
        if not is_hopeless:
            yield from space.list_near(point)
