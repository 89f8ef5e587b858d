"""The grid cells of `fedsim phase`: each strategy's update error in one setting, and the strategy with the lowest.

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

from fedsim.analysis.results.paired_statistics import ConfidenceInterval, compute_t_confidence_interval
from fedsim.core.contracts import Vector

MIN_ERROR = 1e-12
"""Smaller errors are treated as equal. Under full participation, only rounding errors remain."""


@dataclass(frozen=True)
class PhaseDiagramAxis:
    """One axis of the 2-D grid of settings in `fedsim phase`: the varied scenario key and its values, in plot order."""

    key: str
    values: tuple[Any, ...]
    is_logarithmic: bool = False
    """Whether the values are spaced geometrically instead of linearly."""
    unrounded_values: tuple[float, ...] = field(default=(), repr=False)
    """For a range with integer limits: the unrounded values, which are used if the key accepts fractions."""


@dataclass(frozen=True)
class UpdateBiasAndVariance:
    """A strategy's relative squared bias and variance, for each seed. They are NaN if the run is missing."""

    bias2: Vector
    variance: Vector

    def compute_mse_of_mean_update(self, rounds: int) -> Vector:
        """Return each seed's error for K = `rounds`."""
        return self.bias2 + self.variance / rounds


@dataclass(frozen=True)
class PhaseDiagramCell:
    """A cell's position, the values of the two varied settings, and each strategy's error."""

    column: int
    row: int
    x: Any
    y: Any
    errors: Mapping[str, UpdateBiasAndVariance]
    rounds: int
    """K, the number of updates that are averaged."""

    @cached_property
    def log_update_errors(self) -> dict[str, Vector]:
        """Each strategy's logarithmic error for each seed, because errors vary by orders of magnitude."""
        return {
            label: np.log(np.maximum(errors.compute_mse_of_mean_update(self.rounds), MIN_ERROR))
            for label, errors in self.errors.items()
        }

    def compute_mean_update_error(self, label: str) -> ConfidenceInterval:
        """Return the geometric mean of a strategy's error over the seeds, with its 95% confidence interval."""
        return _exponentiate_log_interval(compute_t_confidence_interval(self.log_update_errors[label]))

    @cached_property
    def strategies_by_update_error(self) -> list[str]:
        """The labels of the strategies that have results, from the lowest error to the highest."""
        means = {label: compute_t_confidence_interval(logs).mean for label, logs in self.log_update_errors.items()}
        return sorted((label for label, mean in means.items() if np.isfinite(mean)), key=means.__getitem__)

    @cached_property
    def error_ratios_to_best_strategy(self) -> dict[str, ConfidenceInterval]:
        """The ratio of each strategy's error to the lowest, paired by seed."""
        if not self.strategies_by_update_error:
            return {}
        best = self.log_update_errors[self.strategies_by_update_error[0]]
        return {
            label: _exponentiate_log_interval(compute_t_confidence_interval(self.log_update_errors[label] - best))
            for label in self.strategies_by_update_error[1:]
        }

    @property
    def winner(self) -> str | None:
        """The strategy with the lowest error, or None if its lead is not statistically significant."""
        clear = all(margin.low > 1 for margin in self.error_ratios_to_best_strategy.values())
        return self.strategies_by_update_error[0] if self.strategies_by_update_error and clear else None


def _exponentiate_log_interval(interval: ConfidenceInterval) -> ConfidenceInterval:
    """Convert a confidence interval of logarithms back to the original scale."""
    mean, low, high = (float(np.exp(value)) for value in (interval.mean, interval.low, interval.high))
    return ConfidenceInterval(mean, low, high, interval.count)


def find_cells_where_winner_changes(cells: Sequence[PhaseDiagramCell]) -> list[tuple[PhaseDiagramCell, str, str]]:
    """Find the cells in a 2-D grid of settings whose best strategy differs from that of a neighboring cell.

    Returns tuples of (cell, its best strategy, the neighbor's best strategy), without duplicates. A cell in which no
    strategy is significantly best is ignored, so the cells on either side of it count as neighbors.
    """
    lines: dict[tuple[str, int], list[PhaseDiagramCell]] = {}
    for cell in sorted(cells, key=lambda cell: (cell.row, cell.column)):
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
