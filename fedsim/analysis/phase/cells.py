"""The cells of a phase map: each strategy's error relative to full participation, and the best strategy.

Let g be the update under full participation and v a strategy's update. The probe estimates bias^2 = ||E v - g||^2 and
variance = E ||v - E v||^2 for one round. Over K rounds the bias persists and the noise averages out, so the mean of K
updates has the squared error

    bias^2 + variance / K

Errors are divided by ||g||^2, so that 1 is the error of a zero update.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np

from fedsim.analysis.paired import ConfidenceInterval, t_interval
from fedsim.core.contracts import Vector

MIN_ERROR = 1e-12
"""Smaller errors are treated as equal. Under full participation, only rounding errors remain."""


@dataclass(frozen=True)
class PhaseAxis:
    """A scenario key and its values, in plotting order."""

    key: str
    values: tuple[Any, ...]
    ratio: bool = False
    """Whether the values are spaced geometrically instead of linearly."""
    finer: tuple[float, ...] = field(default=(), repr=False)
    """For a range with integer limits: the unrounded values, which are used if the key accepts fractions."""


@dataclass(frozen=True)
class UpdateErrors:
    """A strategy's squared bias and variance, relative to the squared norm of the full-participation update.

    Each array has one entry per seed, which is NaN if the run is missing.
    """

    bias2: Vector
    variance: Vector

    def compute_error_over_rounds(self, rounds: int) -> Vector:
        """Return, for each seed, the squared error of the mean of `rounds` updates."""
        return self.bias2 + self.variance / rounds


@dataclass(frozen=True)
class PhaseCell:
    """One setting in the grid: its position, its axis values, and the errors of every strategy."""

    column: int
    row: int
    x: Any
    y: Any
    errors: Mapping[str, UpdateErrors]
    rounds: int
    """K, the number of updates that are averaged."""

    @cached_property
    def log_errors(self) -> dict[str, Vector]:
        """Each strategy's log error per seed. Logarithms are used because errors vary by orders of magnitude."""
        return {
            label: np.log(np.maximum(one.compute_error_over_rounds(self.rounds), MIN_ERROR))
            for label, one in self.errors.items()
        }

    def compute_error(self, label: str) -> ConfidenceInterval:
        """Return a strategy's error over the seeds: the geometric mean with its 95 % interval."""
        return _exponentiate_interval(t_interval(self.log_errors[label]))

    @cached_property
    def ranking(self) -> list[str]:
        """The strategies that have results in this cell, from the lowest error to the highest."""
        means = {label: t_interval(logs).mean for label, logs in self.log_errors.items()}
        return sorted((label for label, mean in means.items() if np.isfinite(mean)), key=means.__getitem__)

    @cached_property
    def margins(self) -> dict[str, ConfidenceInterval]:
        """The ratio of each other strategy's error to the lowest error, paired over seeds."""
        if not self.ranking:
            return {}
        least = self.log_errors[self.ranking[0]]
        return {label: _exponentiate_interval(t_interval(self.log_errors[label] - least)) for label in self.ranking[1:]}

    @property
    def winner(self) -> str | None:
        """The strategy whose error is significantly lower than that of every other strategy, or None."""
        clear = all(margin.low > 1 for margin in self.margins.values())
        return self.ranking[0] if self.ranking and clear else None


def _exponentiate_interval(found: ConfidenceInterval) -> ConfidenceInterval:
    """Exponentiate an interval of logarithms."""
    mean, low, high = (float(np.exp(value)) for value in (found.mean, found.low, found.high))
    return ConfidenceInterval(mean, low, high, found.count)


def find_border_cells(cells: Sequence[PhaseCell]) -> list[tuple[PhaseCell, str, str]]:
    """Return (cell, its winner, the neighbor's winner) for each cell that borders a different winner, without repeats.

    Cells are neighbors if they are adjacent in a row or column after the cells without a winner are removed.
    """
    lines: dict[tuple[str, int], list[PhaseCell]] = {}
    for cell in sorted(cells, key=lambda one: (one.row, one.column)):
        if cell.winner is not None:
            lines.setdefault(("row", cell.row), []).append(cell)
            lines.setdefault(("column", cell.column), []).append(cell)
    borders = {
        (cell.column, cell.row, str(neighbor.winner)): (cell, str(cell.winner), str(neighbor.winner))
        for line in lines.values()
        for pair in pairwise(line)
        for cell, neighbor in (pair, pair[::-1])
        if cell.winner != neighbor.winner
    }
    return [borders[key] for key in sorted(borders)]
