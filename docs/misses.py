"""The experiments that follow up on missed published numbers, and the comparisons changed afterward, for `papers.py`.

Each prediction was committed before its card ran. Accuracies are in percent, and NaN stands for a missing run.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf, isnan, nan
from pathlib import Path

import numpy as np

from fedsim.analysis.cards.records import RunRecord, read_records
from fedsim.analysis.render.markdown import join_cells

RECORDS = Path(__file__).parents[1] / "scenarios/cards/results"
LINES = "mcmahan2017-shakespeare"
SMOOTHED = "jhunjhunwala2022-shakespeare-smoothed"
TRAINING = "guo2025-mnist-training"
STARTS = "karimireddy2022-mnist-starts"
OVERRIDES = dict.fromkeys((LINES, SMOOTHED), ("data.path=data/pg100.txt",)) | dict.fromkeys((TRAINING, STARTS), ())
"""What each of these cards must be run with."""
LOGS = {
    "start 0": "10.3 10.6 22.3 36.9 39.4 42.2 45.5 46.7 50.5 53.9 55.3 56.7 59.6 61.2 64.7 62.5 60.8 63.5 63.6 67.0",
    "start 1": "9.8 20.6 36.2 48.6 52.8 57.2 62.2 65.6 61.7 67.1 59.9 64.3 62.9 69.0 66.7 65.6 72.2 66.2 71.1 66.4",
    "start 2": "9.8 29.3 38.9 44.4 47.2 49.2 51.0 59.0 58.5 62.9 50.5 46.5 48.2 58.8 48.7 41.4 62.3 60.6 68.0 72.8",
}
"""The median in rounds 30, 60, ..., 600: epfml/byzantine-robust-noniid-optimizer at 0e27349, outputs/exp2/all."""


def _read_curve(run: RunRecord, metric: str = "test_accuracy") -> np.ndarray:
    return 100 * np.array(run.curves[metric][1])


def _final(run: RunRecord) -> float:
    return _read_curve(run)[-1]


def _last_five(run: RunRecord) -> float:
    return _read_curve(run)[-5:].mean()


def _best(run: RunRecord) -> float:
    return _read_curve(run).max()


def _best_training(run: RunRecord) -> float:
    return _read_curve(run, "client_accuracy_mean").max()


def _distance_from_log(run: RunRecord) -> float:
    return np.sqrt(np.mean((_read_curve(run)[1:] - np.array(LOGS[run.setting].split(), float)) ** 2))


def _smooth(run: RunRecord, round: int = 100) -> float:
    """Apply the filter of FedVARP's figure 1(f). Rounds without an evaluation are interpolated."""
    values = np.interp(range(round - 100, round + 21, 20), run.curves["test_accuracy"][0], _read_curve(run))
    return np.average(values, weights=[1, 2, 3, 4, 3, 2, 1])


@dataclass(frozen=True)
class Measure:
    """The mean of a statistic over an entry's recorded runs."""

    card: str
    entry: str
    statistic: Callable[[RunRecord], float]
    runs: int = 1

    def compute(self) -> float:
        """Return NaN until all runs are recorded. A run that diverged is an error, and must be reported in words."""
        runs = [run for run in read_records(RECORDS / f"{self.card}.jsonl.xz").values() if run.entry == self.entry]
        if len(runs) > self.runs or any(run.exit_code for run in runs):
            raise ValueError(f"{self.card}: {self.entry} has a run that diverged, or more than {self.runs}")
        return float(np.mean([self.statistic(run) for run in runs])) if len(runs) == self.runs else nan


def _around(value: float, distance: float) -> tuple[float, float]:
    return value - distance, value + distance


PREDICTIONS = {
    "lines": [("accuracy in round 164", Measure(LINES, "by role", _final), _around(54, 3))],
    "smoothing": [
        ("FedAvg", Measure(SMOOTHED, "fedavg", _smooth), _around(41.5, 3)),
        ("MIFA", Measure(SMOOTHED, "mifa", _smooth), (-inf, 26.2)),
        ("MIFA with weights by examples", Measure(SMOOTHED, "mifa by examples", _smooth), _around(29.2, 3)),
        ("MIFA at a lower rate", Measure(SMOOTHED, "mifa at a lower rate", _smooth), (-inf, 26.2)),
        ("MIFA with decay and clipping", Measure(SMOOTHED, "mifa with decay and clipping", _smooth), (-inf, 26.2)),
    ],
    "training images": [
        ("best accuracy on the training images", Measure(TRAINING, "fedavg", _best_training), _around(98.96, 0.5)),
        ("best accuracy on the test images", Measure(TRAINING, "fedavg", _best), (-inf, 98.3)),
    ],
    "starts": [
        ("accuracy with own masks", Measure(STARTS, "own masks", _last_five, 3), _around(64.27, 3.7)),
        ("accuracy with frozen masks", Measure(STARTS, "frozen masks", _last_five, 3), _around(64.27, 3.7)),
        ("distance from the logs with own masks", Measure(STARTS, "own masks", _distance_from_log, 3), None),
        ("distance from the logs with frozen masks", Measure(STARTS, "frozen masks", _distance_from_log, 3), None),
    ],
}
"""By the name of a block on the page: what is measured, how, and the predicted range."""
CHANGES = {
    "jhunjhunwala2022-shakespeare": (
        "the paper's text and smoothing",
        {(entry, 100): Measure(SMOOTHED, entry, _smooth) for entry in ("fedavg", "mifa")},
    ),
    "mcmahan2017-shakespeare-windows": (
        "the paper's text, in lines",
        {("by role", None): Measure(LINES, "by role", _final)},
    ),
    "karimireddy2022-mnist": (
        "the authors' initial models and targets, frozen masks",
        {("median", None): Measure(STARTS, "frozen masks", _last_five, 3)},
    ),
    "guo2025-mnist": (
        "scored on the training images",
        {
            (entry, "best"): Measure("guo2025-mnist", entry, _best_training, 3)
            for entry in ("fedavg", "fedrs", "fedlc", "fedntd")
        },
    ),
}
"""By the card that missed: the change, and the new measure of a published value with this `of` and `at`."""


def format_predictions(block: str) -> str:
    """Format a table of one experiment's predictions and results."""
    rows = []
    for title, measure, bounds in PREDICTIONS[block]:
        value = measure.compute()
        predicted = outcome = "–"
        if bounds is not None:
            low, high = bounds
            predicted = f"below {high:g}" if low == -inf else f"{low:g} to {high:g}"
            outcome = "as predicted" if low <= value <= high else "**not as predicted**"
        result = ("–", "not run") if isnan(value) else (f"{value:.2f}", outcome)
        rows.append((title, predicted, *result))
    return join_cells(("", "predicted", "measured", "outcome"), rows, ())


def format_smoothed_first_runs() -> str:
    """Format round 200, since the first runs lack round 20 for round 100, and round 320 for round 300."""
    published = {"fedavg": 50.2, "fedvarp": 50.5, "mifa": 42.4}
    runs = {run.entry: run for run in read_records(RECORDS / "jhunjhunwala2022-shakespeare.jsonl.xz").values()}
    rows = [(entry, str(value), f"{_smooth(runs[entry], 200):.1f}") for entry, value in published.items()]
    return join_cells(("round 200", "published", "fedsim, smoothed afterward"), rows, ())
