"""The terms of every search.

A *point* has one number per axis. Its *scores* are one per seed, the k-th for seed k. Higher is better, and NaN means
that the run diverged or failed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from math import floor, inf, isfinite, log2, nan, sqrt
from typing import Literal

from fedsim.analysis.tuning import rank_scores

Point = tuple[float, ...]
Scores = Mapping[Point, Sequence[float]]
Move = Mapping[int, float]
"""Factors by the index of the axis."""

COARSE = 4.0
FINE = 2.0
REACH = COARSE**4
"""How far a search looks for a first sign of learning."""
MAX_HORIZON = 128

# Progress below the first is noise. Below the second, a peak may be noise too.
CHANCE = 0.05
WEAK = 0.2


@dataclass(frozen=True)
class Axis:
    """One tuned key, with its starting values and its valid range. The values of a choice are only indices."""

    starts: tuple[float, ...]
    kind: Literal["rate", "number", "integer", "choice", "momentum"] = "rate"
    low: float = 0.0
    high: float = inf
    includes_low: bool = True
    includes_high: bool = True
    step: float = FINE
    """The factor of a fine step."""

    def scale(self, value: float, factor: float) -> float:
        """Multiply a value, but stay in the range. An open end is approached by the same factor.

        >>> Axis((0.9,), "number", high=1, includes_high=False).scale(0.9, 2)
        0.95
        """
        if self.kind == "momentum":
            return self._scale_horizon(value, factor)
        if self.step != FINE:
            moved = float(f"{value * self.step ** log2(factor):.12g}")
        elif value == 0 and factor > 1:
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

    def _scale_horizon(self, momentum: float, factor: float) -> float:
        """Multiply the horizon 1 / (1 - momentum). One that is nearer to 1 than to 2 means no momentum.

        >>> [Axis((0.9,), "momentum").scale(*move) for move in ((0.9, 2), (0.8, 0.5), (0.6, 0.5), (0.0, 2))]
        [0.95, 0.6, 0.0, 0.6]
        """
        horizon = 1 / (1 - momentum)
        if momentum == 0:
            # Step up to the values that a step down from the start gives.
            start = 1 / (1 - self.starts[0])
            horizon = start / 2 ** floor(log2(start) + 0.5)
        horizon *= factor
        if horizon < sqrt(2):
            return 0.0
        if factor > 1 and horizon > MAX_HORIZON:
            return momentum
        return round(1 - 1 / horizon, 12)


@dataclass(frozen=True)
class Space:
    """The axes of one method. `is_valid` rejects the combinations that their ranges do not."""

    axes: Sequence[Axis]
    is_valid: Callable[[Point], bool] = lambda _: True
    is_adaptive: bool = False
    """Whether the server's optimizer divides out the size of the update."""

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

    def list_near(self, point: Point) -> list[Point]:
        """Return the valid points one fine step away: along one axis, the horizon, or the *ridge* of the two rates.

        On the ridge, the product of the rates is constant. Good values lie along it.

        >>> Space([Axis((1.0,)), Axis((1.0,))]).list_near((1.0, 1.0))
        [(1.0, 0.5), (1.0, 2.0), (0.5, 1.0), (2.0, 1.0), (0.5, 2.0), (2.0, 0.5)]
        """
        rates = self.find_axes("rate")
        axes = [*reversed(rates), *self.find_axes("number", "integer")]
        near = [self.move(point, {k: factor}) for k in axes for factor in (1 / FINE, FINE)]
        near += self.list_along_ridge(point, FINE)
        near += self.list_along_horizon(point)
        for k in self.find_axes("choice"):
            near += [(*point[:k], value, *point[k + 1 :]) for value in self.axes[k].starts]
        return [other for other in dict.fromkeys(near) if other != point and self.is_valid(other)]

    def list_along_horizon(self, point: Point) -> list[Point]:
        """Return the points with half and twice the momentum's horizon. The last rate keeps the length of the step.

        >>> Space([Axis((1.0,)), Axis((1.0,)), Axis((0.0,), "momentum")]).list_along_horizon((1.0, 1.0, 0.5))
        [(1.0, 2.0, 0.0), (1.0, 0.5, 0.75)]
        """
        points = []
        for k, factor in product(self.find_axes("momentum"), (1 / FINE, FINE)):
            moved = self.move(point, {k: factor} | dict.fromkeys(self.find_axes("rate")[-1:], 1 / factor))
            if moved[k] != point[k]:
                points.append(moved)
        return points

    def list_along_ridge(self, point: Point, factor: float) -> list[Point]:
        """Return the points that divide one rate by a factor and multiply the other, if there are two rates."""
        rates = self.find_axes("rate")
        if len(rates) != 2:
            return []
        client, server = rates
        return [self.move(point, {client: step, server: 1 / step}) for step in (1 / factor, factor)]


@dataclass(frozen=True)
class Scale:
    """The scores of the untrained and of a perfect model, as far as they are known."""

    untrained: float = nan
    perfect: float = inf

    def measure_progress(self, score: float) -> float:
        """Return 0 for the untrained model and 1 for a perfect one, or NaN if that cannot be told."""
        if not isfinite(score):
            return -inf
        span = self.perfect - self.untrained if isfinite(self.perfect) else abs(self.untrained)
        return (score - self.untrained) / span if span > 0 else nan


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
