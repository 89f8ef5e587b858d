"""`tune.search: race`: explore on one seed, and then race the best points against the start.

Stored studies need it to stay as it is. It has three stages:

1. From the best starting point, the *start*, walk along the first rate in factors of 4 until both ends score worse.
2. Try the neighbors of the best point, as the pattern search does.
3. Run the start and the best points on up to three further seeds.

One seed favors the edge of a cliff, so the race leaves a fair start only for a gain that the seeds agree on. Every
threshold is a ratio, so the unit of a loss changes nothing. `benchmarks.tuning_replay` measures the search.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil, inf, isfinite, nan, prod, sqrt
from statistics import fmean, stdev

from fedsim.study.tuning.searches.marks import find_edge_axes
from fedsim.study.tuning.searches.pattern import list_neighbors
from fedsim.study.tuning.searches.search import Conclusion, Search
from fedsim.study.tuning.searches.space import (
    CHANCE,
    COARSE,
    REACH,
    WEAK,
    Point,
    Scale,
    Scores,
    Space,
    rank_points,
    take_new,
)

PLATEAU = 0.8
"""The walk goes on to smaller rates while they keep this share of the best gain."""
STANDARD_ERRORS = 2.0
"""By how much a point must beat the start. A lower bar gains more on average, but spoils more good starts."""
TIE = 0.01
"""Finalists within this share of the best score are tied, and the shortest step wins."""


class Race(Search):
    """The race."""

    late_evaluations = 5

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        # A batch has a fixed size, because the number of cores must not change the search.
        batch = max(2, budget // 8)
        if not scores and len(space.grid) > 1:
            return space.grid
        if not scores:
            return take_new(space, {}, [*space.grid, *list_neighbors(space, space.grid[0], {})], min(batch, budget))
        if all(len(seeds) == 1 for seeds in scores.values()):
            room = min(batch, budget - _count_reserved(space, scores, budget) - len(scores))
            neighbors = (point for center in rank_points(scores) for point in list_neighbors(space, center, scores))
            points = take_new(space, scores, _walk(space, scores, scale), room) or take_new(
                space, scores, neighbors, room
            )
            # A race among points that do not learn is wasted, so the walk may use its runs.
            is_at_chance = scale.measure_progress(scores[rank_points(scores)[0]][0]) < CHANCE
            if not points and len(scores) < budget and is_at_chance:
                points = take_new(space, scores, _walk(space, scores, scale), 1)
            if points:
                return points
        return _choose_heat(space, scores, budget - len(scores), scale)

    def conclude(self, space: Space, scores: Scores, scale: Scale) -> Conclusion:
        tied = _list_tied(space, scores)
        choice = min(tied, key=lambda point: prod(point[k] for k in space.find_axes("rate")))
        # A tie must not hide that the scores rise up to an edge.
        return self.mark(space, scores, choice, find_edge_axes(space, scores, tied[0]))


def _list_tied(space: Space, scores: Scores) -> list[Point]:
    """Return the points that may win, the best first."""
    ranked = rank_points(scores)
    start = _find_start(space, scores)
    seeds = len(scores[ranked[0]])
    finalists = _list_finalists(scores, seeds)
    if seeds == 1 or not finalists:
        return ranked[:1]

    def beats_start(point: Point) -> bool:
        gains = [own - other for own, other in zip(scores[point], scores[start], strict=True)]
        return fmean(gains) > STANDARD_ERRORS * stdev(gains) / sqrt(seeds)

    if start in finalists and not _is_start_far_off(space, scores):
        finalists = [point for point in finalists if point == start or beats_start(point)]
    best = fmean(scores[finalists[0]])
    return [point for point in finalists if fmean(scores[point]) >= best - TIE * abs(best)]


def _find_start(space: Space, scores: Scores) -> Point:
    return rank_points({point: scores[point][:1] for point in space.grid})[0]


def _list_line(start: Point, axis: int, scores: Scores) -> list[Point]:
    """Return the tried points that differ from the start only on one axis, the best first."""
    others = [k for k in range(len(start)) if k != axis]
    return [point for point in rank_points(scores) if all(point[k] == start[k] for k in others)]


def _is_start_far_off(space: Space, scores: Scores) -> bool:
    """Return whether the first seed favors a rate that differs from the start's by a factor of 8 or more."""
    start = _find_start(space, scores)
    rates = space.find_axes("rate")
    if not rates:
        return False
    axis = rates[0]
    best = _list_line(start, axis, {point: seeds[:1] for point, seeds in scores.items()})[0]
    return not (isfinite(scores[best][0]) and start[axis] / 8 < best[axis] < start[axis] * 8)


def _count_reserved(space: Space, scores: Scores, budget: int) -> int:
    """Return the runs to keep for the race. A start that is far off leaves more to explore, and less to lose."""
    if budget < 8:
        return 0
    return budget // 4 if _is_start_far_off(space, scores) else budget * 5 // 12


def _keeps_gain(point: Point, share: float, scores: Scores, scale: Scale) -> bool:
    """Return whether a point gains at least a share of the best gain on the first seed."""
    finite = [seeds[0] for seeds in scores.values() if isfinite(seeds[0])] or [nan]
    base = scale.untrained if scale.untrained < max(finite) else min(finite)
    return scores[point][0] - base >= share * (max(finite) - base)


def _walk(space: Space, scores: Scores, scale: Scale) -> Iterator[Point]:
    """Yield the next points at the open ends of the first rate. If no value of it trains, go on with the second."""
    start = _find_start(space, scores)
    progress = scale.measure_progress(scores[rank_points(scores)[0]][0])
    for axis in space.find_axes("rate"):
        line = _list_line(start, axis, scores)
        best = line[0]
        low = min(line)
        high = max(line)
        is_lost = progress < (CHANCE if best in (low, high) else WEAK)
        has_exploded = scale.measure_progress(scores[high][0]) < -WEAK
        ends = []
        if not has_exploded and (best == high or (is_lost and high[axis] < start[axis] * REACH)):
            ends.append(space.move(high, {axis: COARSE}))
        is_open = is_lost or _keeps_gain(low, PLATEAU, scores, scale)
        if best == low or progress == -inf or (is_open and low[axis] > start[axis] / REACH):
            ends.append(space.move(low, {axis: 1 / COARSE}))
        yield from ends
        if ends or not progress < CHANCE:
            return


def _list_finalists(scores: Scores, seeds: int) -> list[Point]:
    return [point for point in rank_points(scores) if len(scores[point]) == seeds and isfinite(sum(scores[point]))]


def _choose_heat(space: Space, scores: Scores, repeats: int, scale: Scale) -> list[Point]:
    """Spread the repeats over up to three seeds. The start stays in the race, unless it began far behind."""
    seeds = max(map(len, scores.values()))
    heats_left = max(1, min(3, repeats // 3)) - (seeds - 1)
    if heats_left < 1:
        return []
    finalists = _list_finalists(scores, seeds)
    start = _find_start(space, scores)
    if _keeps_gain(start, 0.5, scores, scale):
        finalists.sort(key=lambda point: point != start)
    left = repeats - sum(len(values) - 1 for values in scores.values())
    heat = finalists[: ceil(left / heats_left)]
    return heat if len(heat) > 1 else []
