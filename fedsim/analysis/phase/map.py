"""The result of `fedsim phase`: the grid of cells, and the training runs that validate its borders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.analysis.outcome import RunResult
from fedsim.analysis.paired import ConfidenceInterval, t_interval
from fedsim.analysis.phase.cells import PhaseAxis, PhaseCell
from fedsim.analysis.tables import TextTable
from fedsim.core.contracts import Vector

if TYPE_CHECKING:
    import pandas as pd

LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"


@dataclass(frozen=True)
class BorderValidation:
    """Training runs that validate one border cell. They compare the cell's winner with its neighbor's winner.

    Attributes
    ----------
    better, other : the strategy that is predicted to be better in this cell, and the other one.
    distances : for both strategies, the final ||w - w_full||^2 per seed. w_full is the model trained with full
        participation from the same initial parameters and on the same batches.
    losses : for both strategies, the final test loss per seed.
    """

    cell: PhaseCell
    better: str
    other: str
    distances: tuple[Vector, Vector]
    losses: tuple[Vector, Vector]

    @property
    def distance(self) -> ConfidenceInterval:
        """The log ratio of the distances, paired over seeds. A negative value confirms the prediction."""
        # a distance of 0 has no logarithm
        better, other = (np.log(np.maximum(one, np.finfo(float).tiny)) for one in self.distances)
        return t_interval(better - other)

    @property
    def loss(self) -> ConfidenceInterval:
        """The difference in test loss, paired over seeds. A negative value confirms the prediction."""
        return t_interval(self.losses[0] - self.losses[1])


@dataclass(frozen=True)
class ConfirmedShare:
    """How many validation trials confirmed the predicted winner. It is printed with a 95% Wilson (1927) interval."""

    confirmed: int
    trials: int
    contradicted: int
    """The number of trials with a significant difference in the opposite direction."""

    @classmethod
    def from_differences(cls, differences: Sequence[ConfidenceInterval]) -> ConfirmedShare:
        """Count the trials, given one paired difference each. A negative mean difference confirms the prediction."""
        known = [one for one in differences if one.count]
        return cls(sum(one.mean < 0 for one in known), len(known), sum(one.low > 0 for one in known))

    def __str__(self) -> str:
        """Format the counts for display.

        >>> str(ConfirmedShare(9, 10, 0)), str(ConfirmedShare(0, 0, 0))
        ('9 of 10 (90 %, interval 60 % to 98 %), 0 clearly contradicted', 'no trials')
        """
        if not self.trials:
            return "no trials"
        from scipy.stats import binomtest

        interval = binomtest(self.confirmed, self.trials).proportion_ci(method="wilson")
        return (
            f"{self.confirmed} of {self.trials} ({self.confirmed / self.trials:.0%}, interval "
            f"{interval.low:.0%} to {interval.high:.0%}), {self.contradicted} clearly contradicted"
        ).replace("%", " %")


@dataclass(frozen=True)
class PhaseMap:
    """The strategy with the lowest update error in each setting of a grid. This is the result of `fedsim.phase`.

    Attributes
    ----------
    name, folder : the name of the map and the folder with its files.
    x, y : the axes, each a scenario key with its values.
    strategies, seeds : the labels of the compared strategies, and the seeds.
    updates : K, the number of updates whose mean is evaluated. None means all updates of a run.
    cells : one cell per pair of values, with x varying fastest.
    trials : the training runs that validate the borders.
    failed : the runs that did not finish.
    """

    name: str
    folder: Path
    x: PhaseAxis
    y: PhaseAxis
    strategies: tuple[str, ...]
    seeds: tuple[int, ...]
    updates: int | None
    cells: tuple[PhaseCell, ...]
    trials: tuple[BorderValidation, ...] = ()
    failed: tuple[RunResult, ...] = ()

    @property
    def exit_code(self) -> int:
        """0 if all runs succeeded, otherwise the highest exit code."""
        return max((one.exit_code for one in self.failed), default=0)

    @property
    def judged(self) -> str:
        """A description of the updates whose error the map shows."""
        return {None: "a run's updates", 1: "one update"}.get(self.updates, f"the mean of {self.updates} updates")

    @property
    def nearer(self) -> ConfirmedShare:
        """How often the predicted strategy ended closer to the full-participation model."""
        return ConfirmedShare.from_differences([trial.distance for trial in self.trials])

    @property
    def lower(self) -> ConfirmedShare:
        """How often the predicted strategy ended with the lower test loss."""
        return ConfirmedShare.from_differences([trial.loss for trial in self.trials])

    @property
    def table(self) -> pd.DataFrame:
        """A frame with one row per cell and strategy. Errors are relative to the squared norm of the full update."""
        import pandas as pd

        return pd.DataFrame([_build_row(self, cell, label) for cell in self.cells for label in self.strategies])

    @property
    def borders(self) -> pd.DataFrame:
        """A frame with one row per validation trial at a border: mean differences over seeds, with 95% intervals."""
        import pandas as pd

        columns = (self.x.key, self.y.key, "predicted", "against")
        measures = ("log_distance_ratio", "test_loss_difference")
        names = [f"{measure}{end}" for measure in measures for end in ("", "_low", "_high")]
        rows = []
        for trial in self.trials:
            numbers = [value for one in (trial.distance, trial.loss) for value in (one.mean, one.low, one.high)]
            rows.append([trial.cell.x, trial.cell.y, trial.better, trial.other, *numbers, trial.distance.mean < 0])
        return pd.DataFrame(rows, columns=[*columns, *names, "confirmed"])

    def as_table(self) -> TextTable:
        """Return the map as a grid of letters, with y increasing upward. Lowercase means no significant winner."""
        letters = dict(zip(self.strategies, LETTERS, strict=False))
        rows = []
        for row in reversed(range(len(self.y.values))):
            line = [cell for cell in self.cells if cell.row == row]
            rows.append((str(self.y.values[row]), *(_choose_cell_letter(cell, letters) for cell in line)))
        rows.append((f"{self.x.key}:", *(str(value) for value in self.x.values)))
        names = ", ".join(f"{letter} {label}" for label, letter in letters.items())
        title = f"lowest squared error of {self.judged}: {names}; lowercase: not significant"
        return TextTable(title, (f"{self.y.key}:", *("" for _ in self.x.values)), tuple(rows))


def _choose_cell_letter(cell: PhaseCell, letters: Mapping[str, str]) -> str:
    if not cell.ranking:
        return "–"
    letter = letters.get(cell.ranking[0], "?")
    return letter if cell.winner is not None else letter.lower()


def _build_row(found: PhaseMap, cell: PhaseCell, label: str) -> dict[str, Any]:
    errors, error, margin = cell.errors[label], cell.compute_error(label), cell.margins.get(label)
    return {
        found.x.key: cell.x,
        found.y.key: cell.y,
        "strategy": label,
        "bias2": t_interval(errors.bias2).mean,
        "variance": t_interval(errors.variance).mean,
        "error": error.mean,
        "error_low": error.low,
        "error_high": error.high,
        "times_least": margin.mean if margin is not None else 1.0 if label in cell.ranking else np.nan,
        "times_least_low": margin.low if margin is not None else np.nan,
        "least": label in cell.ranking[:1],
        "winner": cell.winner or "undecided",
        "seeds": error.count,
    }
