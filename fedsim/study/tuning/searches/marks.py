"""On which sides of a choice a search has looked."""

from __future__ import annotations

from itertools import product
from math import isclose, prod

from fedsim.study.tuning.searches.space import COARSE, FINE, Point, Scores, Space


def find_open_axes(space: Space, scores: Scores, best: Point) -> list[int]:
    """Return the axes on which `best` is not bracketed: a valid side lacks a point that differs on that axis alone."""

    def is_closed(k: int) -> bool:
        tried = {point[k] for point in scores if (*point[:k], best[k], *point[k + 1 :]) == best}
        if space.axes[k].kind == "choice":
            untried = [(*best[:k], value, *best[k + 1 :]) for value in space.axes[k].starts if value not in tried]
        elif space.axes[k].kind == "momentum":
            untried = [point for point in space.list_along_horizon(best) if point not in scores]
        else:
            ends = {1 / FINE: min(tried), FINE: max(tried)}
            untried = [space.move(best, {k: factor}) for factor, end in ends.items() if end == best[k]]
        return not any(point != best and space.is_valid(point) for point in untried)

    edges = find_edge_axes(space, scores, best)
    return [k for k in range(len(best)) if k in edges or not is_closed(k)]


def find_untried_steps(space: Space, scores: Scores, best: Point) -> list[tuple[int, float]]:
    """Return the axis and the value for each fine step from `best` that has no trial at or before its end.

    >>> from fedsim.study.tuning.searches.space import Axis
    >>> find_untried_steps(Space([Axis((1.0,))]), {(0.5,): [0.4], (1.0,): [0.6], (4.0,): [0.5]}, (1.0,))
    [(0, 2.0)]
    """
    steps = []
    for k, factor in product(space.find_axes("rate", "number", "integer"), (1 / FINE, FINE)):
        point = space.move(best, {k: factor})
        if not any(lies_between(other, best, point) for other in scores) and space.is_valid(point):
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
        return is_tried(space, scores, best, k, factor)

    return [k for k in numeric if not (is_closed(k, 1 / FINE) and is_closed(k, FINE))]


def lies_between(point: Point, start: Point, end: Point) -> bool:
    """Return whether a point lies on the way from `start` to `end`, which includes the end."""
    values = zip(point, start, end, strict=True)
    return all(x == a if a == b else x != a and min(a, b) <= x <= max(a, b) for x, a, b in values)


def is_tried(space: Space, scores: Scores, best: Point, k: int, factor: float) -> bool:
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
    return any(is_tried(space, side, best, k, factor) for k in rates)
