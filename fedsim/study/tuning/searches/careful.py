"""`tune.search: careful`, the default: the climb, but toward a model that learns, and away from the edge of collapse.

A *cliff* is a neighbor with a larger value that diverged, or that lost a tenth of the leader's gain over the untrained
model. Beside one, a point often scores best on a few seeds and collapses on others. So this search differs from
`climb.py` as follows:

1. While all trials blow up, it lowers the client's rate alone. Smaller rates only approach the untrained model, so it
   does not follow them if that model is the best so far.
2. Under an adaptive server optimizer, it walks along the server's rate first. While no step gains and some blow up, it
   also lowers the client's rate.
3. It also tries more momentum at the same rates, which makes the step longer.
4. A run whose late evaluations fall back by more than a cliff loses half of the excess. A point that loses a cliff
   against the others on a further seed is ruled out.
5. A leader beside a cliff gets four seeds, and so does its safer neighbor. That one is chosen if the two score
   alike. If the choice lies beside a cliff, its margin includes the distance to its worst seed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise, zip_longest
from math import inf, isfinite, isnan, nan, sqrt
from statistics import fmean

from fedsim.analysis.results.tuning_margin import Fit, fit_scores
from fedsim.study.tuning.searches.climb import MAX_SEEDS, Climb, list_rivals, rank_means
from fedsim.study.tuning.searches.space import CHANCE, COARSE, FINE, REACH, WEAK, Point, Scale, Scores, Space, take_new

CLIFF = 0.1
ALIKE = 0.1
"""Scores that differ by this share of a cliff are not alike, however noisy they are."""
MAX_DESCENT = REACH**5
"""How far a rate is lowered while all trials blow up. Unscaled features can need a rate of 1e-12."""


class Careful(Climb):
    """The careful climb."""

    def score(self, late: Sequence[float], scale: Scale) -> float:
        fall = max(peak - value for peak, value in zip(accumulate(late, max), late, strict=True))
        excess = max(0.0, fall - _measure_cliff(max(late), scale))
        return super().score(late, scale) - excess / 2

    def screen(self, scores: Scores, scale: Scale) -> Scores:
        best = [max(filter(isfinite, seed), default=nan) for seed in zip_longest(*scores.values(), fillvalue=nan)]
        cliff = _measure_cliff(best[0], scale)
        screened = {}
        for point, seeds in scores.items():
            gaps = [top - score for top, score in zip(best, seeds, strict=False)]
            screened[point] = [nan if gap > gaps[0] + cliff else score for gap, score in zip(gaps, seeds, strict=True)]
        return screened

    def order_rates(self, space: Space) -> list[int]:
        rates = space.find_axes("rate")
        return rates[::-1] if space.is_adaptive else rates

    def walk(self, space: Space, scores: Scores, scale: Scale) -> Iterator[Point]:
        first = {point: seeds[0] if isfinite(seeds[0]) else -inf for point, seeds in scores.items()}
        sound = [point for point in scores if not _has_blown_up(first[point], scale)]
        if not sound:
            # An adaptive step is bounded, so only the clients can make it overflow.
            has_overflowed = max(first.values()) == -inf
            rates = space.find_axes("rate") if has_overflowed else self.order_rates(space)
            start = min(space.grid) if has_overflowed else max(scores, key=first.__getitem__)
            for axis in rates:
                yield from _descend(space, start, axis)
            return
        start = max((point for point in space.grid if point in sound), key=first.__getitem__, default=sound[0])
        progress = scale.measure_progress(max(first.values()))
        rates = self.order_rates(space)
        learned = [point for point in sound if scale.measure_progress(first[point]) >= CHANCE]
        if learned and not any(_is_on_line(point, start, axis) for point in learned for axis in rates[:1]):
            start = learned[0]
        # Under an adaptive optimizer, clients that blow up show only as steps that do harm.
        if space.is_adaptive and len(rates) == 2 and progress <= 0 and len(sound) < len(scores):
            yield from take_new(space, scores, _descend(space, start, rates.pop()), 1)
        for axis in rates:
            line = {point: first[point] for point in sorted(scores) if _is_on_line(point, start, axis)}
            ends = [*_extend_line(space, line, start, axis, scale)]
            yield from ends
            may_have_learned = isnan(progress) or progress >= CHANCE
            if ends or may_have_learned:
                return

    def shape(self, space: Space, scores: Scores, scale: Scale) -> Space:
        axes = list(space.axes)
        if scale.measure_progress(max(fit_scores(scores).means.values(), default=-inf)) <= 0:
            for k in space.find_axes("rate"):
                axes[k] = replace(axes[k], low=min(point[k] for point in scores))
        return replace(space, axes=axes)

    def list_further(self, space: Space, scores: Scores, fit: Fit[Point], scale: Scale) -> list[Point]:
        leader = rank_means(scores, fit)[0]
        return take_new(space, scores, _list_longer_steps(space, fit, scale, leader), 1)

    def list_doubtful(self, space: Space, scores: Scores, fit: Fit[Point], scale: Scale) -> list[Point]:
        leader = rank_means(scores, fit)[0]
        safer = _find_safer(space, scores, fit, scale, leader)
        if safer is None or isnan(fit.noise):
            return []
        fewest = min(len(scores[leader]), len(scores[safer]))
        if fewest < MAX_SEEDS:
            return [point for point in (leader, safer) if len(scores[point]) == fewest]
        # These seeds have shrunk the margin, which must not end the search before the close rivals have had some.
        return [point for point in list_rivals(scores, fit) if len(scores[point]) < MAX_SEEDS - 1]

    def choose(self, space: Space, scores: Scores, scale: Scale) -> Point:
        fit = fit_scores(scores)
        leader = rank_means(scores, fit)[0]
        safer = _find_safer(space, scores, fit, scale, leader)
        if safer is None:
            return leader
        error = fit.noise * sqrt(1 / len(scores[leader]) + 1 / len(scores[safer]))
        most = ALIKE * _measure_cliff(fit.means[leader], scale)
        lead = fit.means[leader] - fit.means[safer]
        # Until a trial has been repeated, the error is NaN.
        return leader if lead >= most or lead >= error else safer

    def measure_margin(
        self, space: Space, scores: Scores, choice: Point, scale: Scale, max_step: float = inf
    ) -> float | None:
        scores = self.screen(scores, scale)
        fit = fit_scores(scores)
        leader = rank_means(scores, fit)[0]
        # The search has explored around the leader, also if it chooses a safer neighbor.
        margin = super().measure_margin(space, scores, leader, scale, max_step)
        if margin is None:
            return None
        margin += fit.means[leader] - fit.means[choice]
        if _is_beside_cliff(space, scores, fit, scale, choice):
            margin += _measure_worst_seed(scores, fit, choice)
        return margin


def _has_blown_up(score: float, scale: Scale) -> bool:
    return scale.measure_progress(score) < -WEAK


def _is_on_line(point: Point, start: Point, axis: int) -> bool:
    return (*point[:axis], start[axis], *point[axis + 1 :]) == start


def _descend(space: Space, start: Point, axis: int) -> Iterator[Point]:
    """Yield ever smaller values of a rate, in steps that are twice as long beyond the usual reach."""
    factor = COARSE
    while factor <= MAX_DESCENT:
        yield space.move(start, {axis: 1 / factor})
        factor *= COARSE if factor < REACH else COARSE**2


def _extend_line(space: Space, line: Mapping[Point, float], start: Point, axis: int, scale: Scale) -> Iterator[Point]:
    """Yield the next points along a rate, given the first scores of its points in rising order."""
    low = min(line)
    high = max(line)
    best = max(line, key=line.__getitem__)
    progress = scale.measure_progress(line[best])
    is_rising = len(line) > 2 and progress > 0 and all(a < b for a, b in pairwise(line.values()))
    # Scores at chance show no direction, so the walk goes both ways.
    is_lost = not is_rising and progress < (CHANCE if best in (low, high) else WEAK)
    if not _has_blown_up(line[high], scale) and (best == high or (is_lost and high[axis] < start[axis] * REACH)):
        yield space.move(high, {axis: COARSE})
    elif best != high and min(point[axis] for point in line if point > best) > best[axis] * COARSE * FINE:
        yield space.move(best, {axis: COARSE})
    is_untrained = -CHANCE < progress <= 0
    if (best == low and not is_untrained) or (is_lost and low[axis] > start[axis] / REACH):
        yield space.move(low, {axis: 1 / COARSE})


def _measure_cliff(score: float, scale: Scale) -> float:
    gain = score - scale.untrained
    return CLIFF * (gain if gain > 0 else abs(score))


def _list_longer_steps(space: Space, fit: Fit[Point], scale: Scale, leader: Point) -> Iterator[Point]:
    """Yield the leader with more momentum at the same rates, unless that much fails even at the same step."""
    if leader not in fit.means:
        return
    floor = fit.means[leader] - _measure_cliff(fit.means[leader], scale)
    sound = [point for point in space.list_along_horizon(leader) if fit.means.get(point, -inf) > floor]
    for k in space.find_axes("momentum"):
        if any(point[k] > leader[k] for point in sound):
            yield space.move(leader, {k: FINE})


def _is_beside_cliff(space: Space, scores: Scores, fit: Fit[Point], scale: Scale, point: Point) -> bool:
    if point not in fit.means:
        return False
    floor = fit.means[point] - _measure_cliff(fit.means[point], scale)
    steps = space.find_axes("rate", "momentum")
    tried = replace(space, is_valid=scores.__contains__)
    bolder = (other for other in tried.list_near(point) if any(other[k] > point[k] for k in steps))
    return any(fit.means.get(other, -inf) < floor for other in bolder)


def _find_safer(space: Space, scores: Scores, fit: Fit[Point], scale: Scale, leader: Point) -> Point | None:
    """Return the best point that halves a rate of a leader beside a cliff, if there is one."""
    if not _is_beside_cliff(space, scores, fit, scale, leader):
        return None
    halved = (space.move(leader, {k: 1 / FINE}) for k in space.find_axes("rate"))
    return max(
        (point for point in halved if point != leader and point in fit.means), key=fit.means.__getitem__, default=None
    )


def _measure_worst_seed(scores: Scores, fit: Fit[Point], point: Point) -> float:
    """Return how far a point's worst seed lies below its mean, without the effects of the seeds."""
    shortfalls = []
    for seed, score in enumerate(scores[point]):
        effect = fmean(scores[other][seed] - mean for other, mean in fit.means.items() if len(scores[other]) > seed)
        shortfalls.append(fit.means[point] + effect - score)
    return max(0.0, *shortfalls)
