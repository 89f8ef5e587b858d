"""The worlds of a map: how far each strategy's updates are from those of full participation, and who is nearest.

With g the update that everybody together would make and v that of a strategy, a probe tells bias^2 = ||E v - g||^2 and
the variance E ||v - E v||^2 of one round. Over K rounds the biases add up and the deviations average out, so that the
mean of K updates has the squared error

    bias^2 + variance / K

of which K = 1 is a single update. It is told as a share of ||g||^2: 1 is the error of a server that does not move.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np

from fedsim.analysis.paired import Interval, t_interval
from fedsim.core.contracts import Vector

NONE = 1e-12
"""Smaller errors count as none: clients who are always there leave nothing but rounding."""


@dataclass(frozen=True)
class Axis:
    """One key of the scenario and its values, in the order in which they are drawn."""

    key: str
    values: tuple[Any, ...]
    ratio: bool = False
    """Whether steps are by ratio, and not by difference."""
    finer: tuple[float, ...] = field(default=(), repr=False)
    """The values of a range between two whole numbers, should its key take others too."""


@dataclass(frozen=True)
class Errors:
    """Bias^2 and variance of a strategy's updates as shares of ||g||^2, one of each for every seed (NaN: no run)."""

    bias2: Vector
    variance: Vector

    def over(self, rounds: int) -> Vector:
        """Return the squared error of the mean of so many updates, for every seed."""
        return self.bias2 + self.variance / rounds


@dataclass(frozen=True)
class Cell:
    """One world: a value of each axis, by place and as it is, and every strategy's errors in it."""

    column: int
    row: int
    x: Any
    y: Any
    errors: Mapping[str, Errors]
    rounds: int
    """K: of how many updates the mean is judged."""

    @cached_property
    def logs(self) -> dict[str, Vector]:
        """The logarithm of every strategy's error, for every seed: worlds and seeds differ by factors."""
        return {label: np.log(np.maximum(one.over(self.rounds), NONE)) for label, one in self.errors.items()}

    def error(self, label: str) -> Interval:
        """Return a strategy's error over the seeds: the geometric mean with its 95 % interval."""
        return _times(t_interval(self.logs[label]))

    @cached_property
    def ranking(self) -> list[str]:
        """The strategies that have an error here, the least first."""
        means = {label: t_interval(logs).mean for label, logs in self.logs.items()}
        return sorted((label for label, mean in means.items() if np.isfinite(mean)), key=means.__getitem__)

    @cached_property
    def margins(self) -> dict[str, Interval]:
        """How many times larger the error of each other strategy is than the least one, paired over seeds."""
        if not self.ranking:
            return {}
        least = self.logs[self.ranking[0]]
        return {label: _times(t_interval(self.logs[label] - least)) for label in self.ranking[1:]}

    @property
    def winner(self) -> str | None:
        """The strategy of the least error, where the interval of every other one's margin is above 1; else None."""
        clear = all(margin.low > 1 for margin in self.margins.values())
        return self.ranking[0] if self.ranking and clear else None


def _times(found: Interval) -> Interval:
    """Return an interval of logarithms as one of factors."""
    mean, low, high = (float(np.exp(value)) for value in (found.mean, found.low, found.high))
    return Interval(mean, low, high, found.count)


def borders(cells: Sequence[Cell]) -> list[tuple[Cell, str, str]]:
    """Return (world, its winner, the winner next to it) wherever two neighbours have different ones, each once.

    Neighbours are next to each other in a row or column when the worlds without a winner between them are left out.
    """
    lines: dict[tuple[str, int], list[Cell]] = {}
    for cell in sorted(cells, key=lambda one: (one.row, one.column)):
        if cell.winner is not None:
            lines.setdefault(("row", cell.row), []).append(cell)
            lines.setdefault(("column", cell.column), []).append(cell)

    def both() -> Iterator[tuple[Cell, str, str]]:
        for line in lines.values():
            for one, other in pairwise(line):
                if one.winner != other.winner:
                    yield one, str(one.winner), str(other.winner)
                    yield other, str(other.winner), str(one.winner)

    found = {(cell.column, cell.row, other): (cell, winner, other) for cell, winner, other in both()}
    return [found[place] for place in sorted(found)]
