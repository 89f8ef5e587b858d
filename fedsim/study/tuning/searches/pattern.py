"""`tune.search: pattern`, a pattern search on a logarithmic scale. Stored studies need it to stay as it is.

It has four stages:

1. Try the grid of starting values.
2. While all trials have diverged or score alike, as they do at chance, try much smaller and larger rates.
3. Try the neighbors of the best point, first at a factor of 4 and then of 2. One direction trades the client's rate
   against the server's at a constant product, because good values lie along that ridge. Then do the same for the
   runners-up, because noise may have stopped the search too soon.
4. Spend the last quarter of the budget on further seeds for the best few points.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite

from fedsim.study.tuning.searches.marks import is_tried, lies_between
from fedsim.study.tuning.searches.search import Search
from fedsim.study.tuning.searches.space import COARSE, FINE, Move, Point, Scale, Scores, Space, rank_points, take_new

MAX_RUNGS = 3
"""How many coarse steps stage 2 takes in each direction, unless everything diverges."""
ALIKE = 0.05
"""Scores this close tell nothing about the direction. The margin is relative for scores beyond 1."""


class Pattern(Search):
    """The pattern search."""

    def propose(self, space: Space, scores: Scores, budget: int, scale: Scale) -> list[Point]:
        reserved = budget // 4 if budget >= 8 else 0
        # A batch has a fixed size, because the number of cores must not change the search.
        room = max(0, min(max(2, budget // 8), budget - reserved - len(scores)))
        if not scores and len(space.grid) > 1:
            return space.grid
        if not scores:
            (start,) = space.grid
            return take_new(space, {}, [start, *list_neighbors(space, start, {})], room)
        if all(len(seeds) == 1 for seeds in scores.values()):
            points = take_new(space, scores, _list_rungs(space, scores), room)
            neighbors = (point for center in rank_points(scores) for point in list_neighbors(space, center, scores))
            points = points or take_new(space, scores, neighbors, room)
            if points:
                return points
        return _choose_repeats(scores, budget - len(scores))


def _list_rungs(space: Space, scores: Scores) -> Iterator[Point]:
    """Yield ever smaller and larger rates if the scores show no direction. Divergence rules out the larger ones."""
    finite = [seeds[0] for seeds in scores.values() if isfinite(seeds[0])]
    if finite and max(finite) - min(finite) > ALIKE * max(1, abs(max(finite))):
        return
    rates = space.find_axes("rate")
    for rung in range(1, 1 + (MAX_RUNGS if finite else len(scores) + 1)):
        yield space.move(min(space.grid), dict.fromkeys(rates[:1], COARSE ** -(rung + 1)))
        yield space.move(min(space.grid), dict.fromkeys(rates, COARSE**-rung))
        if len(finite) == len(scores):
            yield space.move(max(space.grid), dict.fromkeys(rates, COARSE**rung))


def _list_moves(space: Space) -> Iterator[Move]:
    """Yield the directions in the order of their usual effect on the score, each downward and upward."""
    rates = space.find_axes("rate")
    options = space.find_axes("number", "integer")
    coarse: list[Move] = [{k: COARSE} for k in rates[:1] or options]
    fine: list[Move] = [{k: FINE} for k in (*options, *rates)]
    if len(rates) == 2:
        client, server = rates
        coarse.append({client: COARSE, server: 1 / COARSE})
        fine.append({client: FINE, server: 1 / FINE})
    for move in (*coarse, *fine):
        yield {k: 1 / factor for k, factor in move.items()}
        yield move


def list_neighbors(space: Space, best: Point, scores: Scores) -> list[Point]:
    """Return the neighbors that do not lie behind a tried point. Those on an untried side come first."""
    moves = sorted(_list_moves(space), key=lambda move: all(is_tried(space, scores, best, *s) for s in move.items()))
    moved = [space.move(best, move) for move in moves]
    moved = [point for point in moved if not any(lies_between(other, best, point) for other in scores)]
    choices = [(*best[:k], value, *best[k + 1 :]) for k in space.find_axes("choice") for value in space.axes[k].starts]
    return [*moved[:2], *choices, *moved[2:]]


def _choose_repeats(scores: Scores, repeats: int) -> list[Point]:
    """Give the best points a second seed, and with a third of the repeats, the best of those a third."""
    left = repeats - sum(len(seeds) - 1 for seeds in scores.values())
    later = repeats // 3 if left == repeats and repeats >= 6 else 0
    most = max(map(len, scores.values()))
    finalists = [
        point for point in rank_points(scores) if len(scores[point]) == most and all(map(isfinite, scores[point]))
    ]
    chosen = finalists[: left - later]
    # One point alone has no rival to be compared with.
    return chosen if len(chosen) > 1 else []
