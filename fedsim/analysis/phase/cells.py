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
    """A strategy's squared bias and variance, relative to the squared norm of the full-participation update.

    Each array has one entry per seed, which is NaN if the run is missing.
    """

    bias2: Vector
    variance: Vector

    def compute_mse_of_mean_update(self, rounds: int) -> Vector:
        """Return, for each seed, the expected squared error of a strategy's update when averaged over several rounds.

        The error is bias^2 + variance / rounds, because averaging reduces the variance but not the bias.
        """
        return self.bias2 + self.variance / rounds


@dataclass(frozen=True)
class PhaseDiagramCell:
    """One cell of the 2-D grid of settings in which `fedsim phase` compares strategies.

    It holds its position, the values of the two varied settings, and each strategy's update error. The error is
    measured against the update that full participation would give.
    """

    column: int
    row: int
    x: Any
    y: Any
    errors: Mapping[str, UpdateBiasAndVariance]
    rounds: int
    """K, the number of updates that are averaged."""

    @cached_property
    def log_update_errors(self) -> dict[str, Vector]:
        """The logarithm of each strategy's update error, per seed, in one cell of a grid of settings.

        The error is measured against the server update that full participation would give.

        Statistics use logarithms because the errors vary by orders of magnitude.
        """
        return {
            label: np.log(np.maximum(errors.compute_mse_of_mean_update(self.rounds), MIN_ERROR))
            for label, errors in self.errors.items()
        }

    def compute_mean_update_error(self, label: str) -> ConfidenceInterval:
        """Return the squared error of a strategy's server update in one cell of a grid of experimental settings.

        The error is measured against the update that full client participation would give. The result is the geometric
        mean over seeds, with its 95% confidence interval.
        """
        return _exponentiate_log_interval(compute_t_confidence_interval(self.log_update_errors[label]))

    @cached_property
    def strategies_by_update_error(self) -> list[str]:
        """The labels of the strategies in one cell of a grid of settings, from lowest to highest update error.

        The error is measured against the update that full participation would give. Strategies without results are left
        out.
        """
        means = {label: compute_t_confidence_interval(logs).mean for label, logs in self.log_update_errors.items()}
        return sorted((label for label, mean in means.items() if np.isfinite(mean)), key=means.__getitem__)

    @cached_property
    def error_ratios_to_best_strategy(self) -> dict[str, ConfidenceInterval]:
        """The ratio of each strategy's update error to that of the best strategy, paired over seeds.

        The error is measured against the update that full participation would give.
        """
        if not self.strategies_by_update_error:
            return {}
        best = self.log_update_errors[self.strategies_by_update_error[0]]
        return {
            label: _exponentiate_log_interval(compute_t_confidence_interval(self.log_update_errors[label] - best))
            for label in self.strategies_by_update_error[1:]
        }

    @property
    def winner(self) -> str | None:
        """The best strategy in one cell of a grid of settings, or None if its lead is not statistically significant.

        The best strategy is the one whose server update is closest to the update that full participation would give.
        """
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
