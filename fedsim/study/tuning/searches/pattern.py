"""`tune.search: pattern`, a pattern search on a logarithmic scale. Stored studies need it to stay as it is.

`propose` is a pure function of the scores so far, so a search replays from stored runs and does not depend on how
they are executed. It has four stages:

1. Try the grid of starting values.
2. While all trials have diverged or score alike, as they do at chance, try much smaller and larger rates.
3. Try the neighbors of the best point, first at a factor of 4 and then of 2. One direction trades the client's rate
   against the server's at a constant product, because good values lie along that ridge. Then do the same for the
   runners-up, because noise may have stopped the search too soon.
4. Spend the last quarter of the budget on further seeds for the best few points.

A *point* has one number per axis. Its *scores* are one per seed; higher is better, and NaN means diverged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from math import inf, isclose, isfinite, prod
from typing import Literal

from fedsim.analysis.tuning import rank_scores

Point = tuple[float, ...]
Scores = Mapping[Point, Sequence[float]]
Move = Mapping[int, float]
"""Factors by the index of the axis."""

COARSE = 4.0
FINE = 2.0
MAX_RUNGS = 3
"""How many coarse steps stage 2 takes in each direction, unless everything diverges."""
ALIKE = 0.05
"""Scores this close tell nothing about the direction. The margin is relative for scores beyond 1."""


@dataclass(frozen=True)
class Axis:
    """One tuned key, with its starting values and its valid range. The values of a choice are only indices."""

    starts: tuple[float, ...]
    kind: Literal["rate", "number", "integer", "choice"] = "rate"
    low: float = 0.0
    high: float = inf
    includes_low: bool = True
    includes_high: bool = True

    def scale(self, value: float, factor: float) -> float:
        """Multiply a value, but stay in the range. An open end is approached by the same factor.

        >>> Axis((0.9,), "number", high=1, includes_high=False).scale(0.9, 2)
        0.95
        """
        if value == 0 and factor > 1:
            moved = min((start for start in self.starts if start > 0), default=min(self.high, 1)) / factor
        else:
            moved = value * factor
        if self.kind == "integer":
            moved = max(round(moved), value + 1) if factor > 1 else int(moved)
        if moved >= self.high:
            return self.high if self.includes_high else round(self.high - (self.high - value) / factor, 12)
        if moved <= self.low:
            return self.low if self.includes_low else round(self.low + (value - self.low) * factor, 12)
        return moved


@dataclass(frozen=True)
class Space:
    """The axes of one method. `is_valid` rejects the combinations that their ranges do not."""

    axes: Sequence[Axis]
    is_valid: Callable[[Point], bool] = lambda _: True

    @property
    def grid(self) -> list[Point]:
        """All combinations of the starting values."""
        return list(product(*(axis.starts for axis in self.axes)))

    def find_axes(self, *kinds: str) -> list[int]:
        """Return the indices of the axes of some kinds."""
        return [k for k, axis in enumerate(self.axes) if axis.kind in kinds]

    def move(self, point: Point, move: Move) -> Point:
        """Scale some of a point's values."""
        return tuple(self.axes[k].scale(value, move[k]) if k in move else value for k, value in enumerate(point))


def propose(space: Space, scores: Scores, budget: int) -> list[Point]:
    """Return the points to train next, each on the first seed that it has not had. None are left at the end.

    >>> space = Space([Axis((0.1,))])
    >>> propose(space, {}, budget=24)
    [(0.1,), (0.025,), (0.4,)]
    >>> propose(space, {(0.1,): [0.6], (0.025,): [0.4], (0.4,): [0.8]}, budget=24)
    [(1.6,), (0.8,), (0.2,)]
    """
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


def rank_points(scores: Scores) -> list[Point]:
    """Return the points, the best first."""
    return sorted(scores, key=lambda point: rank_scores(scores[point]), reverse=True)


def take_new(space: Space, scores: Scores, points: Iterable[Point], count: int) -> list[Point]:
    """Return the first `count` valid points that have not been tried."""
    new: list[Point] = []
    for point in points:
        if len(new) >= count:
            break
        if point not in scores and point not in new and space.is_valid(point):
            new.append(point)
    return new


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
    moves = sorted(_list_moves(space), key=lambda move: all(_is_tried(space, scores, best, *s) for s in move.items()))
    moved = [space.move(best, move) for move in moves]
    moved = [point for point in moved if not any(_lies_between(other, best, point) for other in scores)]
    choices = [(*best[:k], value, *best[k + 1 :]) for k in space.find_axes("choice") for value in space.axes[k].starts]
    return [*moved[:2], *choices, *moved[2:]]


def _lies_between(point: Point, start: Point, end: Point) -> bool:
    values = zip(point, start, end, strict=True)
    return all(x == a if a == b else x != a and min(a, b) <= x <= max(a, b) for x, a, b in values)


def _is_tried(space: Space, scores: Scores, best: Point, k: int, factor: float) -> bool:
    """Return whether a point was tried on one side of `best` in axis `k`, and at most a coarse step off elsewhere."""

    def is_near(j: int, value: float) -> bool:
        low, high = sorted((value, best[j]))
        return low == high or (space.axes[j].kind != "choice" and high <= COARSE * low)

    side = (point for point in scores if (point[k] - best[k]) * (factor - 1) > 0)
    return any(all(j == k or is_near(j, value) for j, value in enumerate(point)) for point in side)


def _is_product_tried(space: Space, scores: Scores, best: Point, factor: float) -> bool:
    """Return whether a nearby point lies on one side of `best` in the product of the rates.

    Points along the ridge lie on both sides of each rate, but tell nothing about a longer or shorter step.
    """
    rates = space.find_axes("rate")
    products = {point: prod(point[k] for k in rates) for point in scores}
    side = {
        point: scores[point]
        for point, value in products.items()
        if (value - products[best]) * (factor - 1) > 0 and not isclose(value, products[best])
    }
    return any(_is_tried(space, side, best, k, factor) for k in rates)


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


def find_open_axes(space: Space, scores: Scores, best: Point) -> list[int]:
    """Return the axes on which `best` is not bracketed: a valid side lacks a point that differs on that axis alone."""

    def is_closed(k: int) -> bool:
        tried = {point[k] for point in scores if (*point[:k], best[k], *point[k + 1 :]) == best}
        if space.axes[k].kind == "choice":
            untried = [(*best[:k], value, *best[k + 1 :]) for value in space.axes[k].starts if value not in tried]
        else:
            ends = {1 / FINE: min(tried), FINE: max(tried)}
            untried = [space.move(best, {k: factor}) for factor, end in ends.items() if end == best[k]]
        return not any(point != best and space.is_valid(point) for point in untried)

    edges = find_edge_axes(space, scores, best)
    return [k for k in range(len(best)) if k in edges or not is_closed(k)]


def find_untried_steps(space: Space, scores: Scores, best: Point) -> list[tuple[int, float]]:
    """Return the axis and the value for each fine step from `best` that has no trial at or before its end.

    >>> find_untried_steps(Space([Axis((1.0,))]), {(0.5,): [0.4], (1.0,): [0.6], (4.0,): [0.5]}, (1.0,))
    [(0, 2.0)]
    """
    steps = []
    for k, factor in product(space.find_axes("rate", "number", "integer"), (1 / FINE, FINE)):
        point = space.move(best, {k: factor})
        if not any(_lies_between(other, best, point) for other in scores) and space.is_valid(point):
            steps.append((k, point[k]))
    return steps


def find_edge_axes(space: Space, scores: Scores, best: Point) -> list[int]:
    """Return the numeric axes with a valid side that was not tried, even with the other values a coarse step off."""
    numeric = space.find_axes("rate", "number", "integer")
    if len(scores) > 1 and len({seeds[0] for seeds in scores.values()}) == 1:
        return numeric

    def is_closed(k: int, factor: float) -> bool:
        beyond = space.move(best, {k: factor})
        if beyond == best or not space.is_valid(beyond):
            return True
        if space.axes[k].kind == "rate" and not _is_product_tried(space, scores, best, factor):
            return False
        return _is_tried(space, scores, best, k, factor)

    return [k for k in numeric if not (is_closed(k, 1 / FINE) and is_closed(k, FINE))]
