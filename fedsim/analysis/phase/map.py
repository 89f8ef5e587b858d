"""The result of `fedsim phase`: the best strategy in each setting of a grid, and training runs that test it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.analysis.phase.cells import PhaseDiagramAxis, PhaseDiagramCell
from fedsim.analysis.results.paired_statistics import ConfidenceInterval, compute_t_confidence_interval
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.table import Table
from fedsim.core.contracts import Vector

if TYPE_CHECKING:
    import pandas as pd

LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"


@dataclass(frozen=True)
class PredictedWinnerTest:
    """The results of training two strategies in one setting, to test which of them is better.

    `fedsim phase` predicts the best strategy for each cell of a grid of settings. It tests the prediction where a
    neighboring cell has a different best strategy.

    Attributes
    ----------
    predicted_winner, neighbor_winner : the strategies that are predicted to be best in this cell and in its neighbor.
    distances : for both strategies, the final ||w - w_full||^2 per seed. w_full is the model trained with full
        participation from the same initial parameters and on the same batches.
    losses : for both strategies, the final test loss per seed.
    """

    cell: PhaseDiagramCell
    predicted_winner: str
    neighbor_winner: str
    distances: tuple[Vector, Vector]
    losses: tuple[Vector, Vector]

    @property
    def log_distance_ratio(self) -> ConfidenceInterval:
        """The log ratio of two strategies' distances to the model trained with full participation, paired over seeds.

        The numerator belongs to the strategy that `fedsim phase` predicted to be best, and the denominator to its
        competitor. A negative value therefore confirms the prediction.
        """
        # A distance of 0 has no logarithm.
        better, other = (np.log(np.maximum(distances, np.finfo(float).tiny)) for distances in self.distances)
        return compute_t_confidence_interval(better - other)

    @property
    def loss_difference(self) -> ConfidenceInterval:
        """The final test loss of the strategy predicted to be best minus that of its competitor, paired over seeds.

        A negative value confirms the prediction.
        """
        return compute_t_confidence_interval(self.losses[0] - self.losses[1])


@dataclass(frozen=True)
class WinnerPredictionAccuracy:
    """How often training experiments confirmed the strategy that `fedsim phase` predicted to be best."""

    confirmed: int
    trials: int
    contradicted: int
    """The number of trials with a significant difference in the opposite direction."""

    @classmethod
    def from_paired_differences(cls, differences: Sequence[ConfidenceInterval]) -> WinnerPredictionAccuracy:
        """Count the training experiments in which the strategy predicted to be best beat its competitor.

        `differences` has one entry per experiment: the predicted strategy's error, such as its test loss, minus the
        competitor's error. The prediction counts as confirmed if this difference is negative on average over the seeds.
        """
        measured = [difference for difference in differences if difference.count]
        return cls(
            sum(difference.mean < 0 for difference in measured),
            len(measured),
            sum(difference.low > 0 for difference in measured),
        )

    def __str__(self) -> str:
        """Format how many training experiments confirmed the strategy that `fedsim phase` predicted to be best.

        The text includes a 95% Wilson (1927) confidence interval for the proportion.

        >>> str(WinnerPredictionAccuracy(9, 10, 0)), str(WinnerPredictionAccuracy(0, 0, 0))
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
    """The result of `fedsim.phase`: the strategy with the lowest update error in each setting of a 2-D grid.

    The error is measured against the update that full participation would give.

    Attributes
    ----------
    name, folder : the name of the map and the folder with its files.
    x, y : the axes, each a scenario key with its values.
    strategies, seeds : the labels of the compared strategies, and the seeds.
    updates : how many updates are averaged before the error is measured. None means all updates of a run.
    cells : one cell per pair of values, with x varying fastest.
    trials : the training runs that test the prediction where neighboring cells have different best strategies.
    failed : the runs that failed or diverged.
    paper_names : the strategies' names in the table and the figure, by label.

    Examples
    --------
    ::

        phase_map = fedsim.phase("scenario.yaml", "client.lr=0.01..1", "client.local_steps=1,5")
        print(phase_map.as_table().as_text())
    """

    name: str
    folder: Path
    x: PhaseDiagramAxis
    y: PhaseDiagramAxis
    strategies: tuple[str, ...]
    seeds: tuple[int, ...]
    updates: int | None
    cells: tuple[PhaseDiagramCell, ...]
    trials: tuple[PredictedWinnerTest, ...] = ()
    failed: tuple[RunResult, ...] = ()
    paper_names: Mapping[str, str] | None = field(default=None, kw_only=True)
    _doubts: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def exit_code(self) -> int:
        """The process exit code for `fedsim phase`: 0 if all runs succeeded, otherwise their highest code."""
        return max((run.exit_code for run in self.failed), default=0)

    @property
    def num_averaged_updates_text(self) -> str:
        """Text for the title of a phase map, such as "the mean of 5 updates".

        `fedsim phase` averages several server updates of a strategy, and measures the error of that average against the
        full-participation update. This text says how many updates are averaged.
        """
        return {None: "a run's updates", 1: "one update"}.get(self.updates, f"the mean of {self.updates} updates")

    @property
    def predictions_confirmed_by_distance(self) -> WinnerPredictionAccuracy:
        """How often training confirmed the strategy that `fedsim phase` predicted to be best, judged by model distance.

        The predicted strategy and a competitor each train a model. The prediction is confirmed if the predicted
        strategy's model ends closer to a reference model trained with full participation.
        """
        return WinnerPredictionAccuracy.from_paired_differences([trial.log_distance_ratio for trial in self.trials])

    @property
    def predictions_confirmed_by_loss(self) -> WinnerPredictionAccuracy:
        """How often training confirmed the strategy that `fedsim phase` predicted to be best, judged by test loss.

        The predicted strategy and a competitor each train a model. The prediction is confirmed if the predicted
        strategy ends with the lower test loss.
        """
        return WinnerPredictionAccuracy.from_paired_differences([trial.loss_difference for trial in self.trials])

    @property
    def table(self) -> pd.DataFrame:
        """A DataFrame with the bias, variance and error of each strategy's server update, for each setting in a grid.

        The values are relative to the squared norm of the update under full participation.
        """
        import pandas as pd

        return pd.DataFrame(
            [_build_update_error_table_row(self, cell, label) for cell in self.cells for label in self.strategies]
        )

    @property
    def borders(self) -> pd.DataFrame:
        """A DataFrame of the training runs that tested whether the strategy with the lowest update error trains best.

        For each tested grid cell, it compares two strategies by their test loss and by their distance to the model
        trained with full participation.
        """
        import pandas as pd

        columns = (self.x.key, self.y.key, "predicted", "against")
        measures = ("log_distance_ratio", "test_loss_difference")
        names = [f"{measure}{end}" for measure in measures for end in ("", "_low", "_high")]
        rows = []
        for trial in self.trials:
            row = dict(
                zip(columns, (trial.cell.x, trial.cell.y, trial.predicted_winner, trial.neighbor_winner), strict=True)
            )
            row |= trial.log_distance_ratio.as_columns(measures[0]) | trial.loss_difference.as_columns(measures[1])
            rows.append(row | {"confirmed": trial.log_distance_ratio.mean < 0})
        return pd.DataFrame(rows, columns=[*columns, *names, "confirmed"])

    def as_table(self) -> Table:
        """Return the 2-D grid of settings as text, with one letter for the best strategy in each cell.

        The letter is lowercase if that strategy's lead is not statistically significant.
        """
        letters = dict(zip(self.strategies, LETTERS, strict=False))
        rows = []
        for row in reversed(range(len(self.y.values))):
            line = [cell for cell in self.cells if cell.row == row]
            rows.append((str(self.y.values[row]), *(_abbreviate_best_strategy_in_cell(cell, letters) for cell in line)))
        rows.append((f"{self.x.key}:", *(str(value) for value in self.x.values)))
        names = ", ".join(f"{letter} {(self.paper_names or {}).get(label, label)}" for label, letter in letters.items())
        title = f"lowest squared error of {self.num_averaged_updates_text}: {names}; lowercase: not significant"
        notes = tuple(f"The map is unreliable: {doubt}." for doubt in self._doubts)
        return Table(title, (f"{self.y.key}:", *("" for _ in self.x.values)), tuple(rows), notes)


def _abbreviate_best_strategy_in_cell(cell: PhaseDiagramCell, letters: Mapping[str, str]) -> str:
    if not cell.strategies_by_update_error:
        return "–"
    letter = letters.get(cell.strategies_by_update_error[0], "?")
    return letter if cell.winner is not None else letter.lower()


def _build_update_error_table_row(phase_map: PhaseMap, cell: PhaseDiagramCell, label: str) -> dict[str, Any]:
    errors = cell.errors[label]
    error = cell.compute_mean_update_error(label)
    margin = cell.error_ratios_to_best_strategy.get(label)
    if margin is not None:
        times_least = margin.mean
    elif label in cell.strategies_by_update_error:
        times_least = 1.0
    else:
        times_least = np.nan
    return {
        phase_map.x.key: cell.x,
        phase_map.y.key: cell.y,
        "strategy": label,
        "bias2": compute_t_confidence_interval(errors.bias2).mean,
        "variance": compute_t_confidence_interval(errors.variance).mean,
        **error.as_columns("error"),
        "times_least": times_least,
        "times_least_low": margin.low if margin is not None else np.nan,
        "least": label in cell.strategies_by_update_error[:1],
        "winner": cell.winner or "undecided",
        "seeds": error.count,
    }
