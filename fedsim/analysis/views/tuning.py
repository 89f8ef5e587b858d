"""What tuning chose for each method, and its trials."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.facts import Settings
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Preparation, add_setting
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult, describe_verdict
from fedsim.analysis.views.chart import Tile, TileMap, label_positions
from fedsim.analysis.views.table import Table, format_hyperparameter_value
from fedsim.metrics.registry import higher_is_better


def list_preparations(settings: Settings) -> dict[str, Preparation]:
    """Return how each method was prepared in each setting, as far as that is known."""
    methods = ((setting, method) for setting, results in settings.items() for method in results.methods.values())
    return {add_setting(method.name, setting): method.preparation for setting, method in methods if method.preparation}


def build_choices_table(settings: Settings) -> Table | None:
    """Return each method's trials, chosen values and verdict, or None if none was tuned."""
    prepared = list_preparations(settings)
    users: dict[str, list[str]] = {}
    for name, one in prepared.items():
        if one.trials:
            users.setdefault(one.chosen_by, []).append(name)
    criteria = [f"for {' and '.join(names)}, by {text}" if k else text for k, (text, names) in enumerate(users.items())]
    rows = tuple((name, *_format_cells(one)) for name, one in prepared.items())
    header = ("", "runs", "chosen", "verdict")
    return Table(f"Tuned by {'; '.join(criteria)}", header, rows, prose=2) if criteria else None


def _format_cells(one: Preparation) -> tuple[str, str, str]:
    runs = sum(len(trial["runs"]) for trial in one.trials)
    diverged = sum(trial["score"] == "diverged" for trial in one.trials)
    count = f"{runs} ({diverged} diverged)" if diverged else str(runs)
    return count, one.trials[0]["values"] if one.trials else "", one.verdict


def build_trials_table(tuning: GridSearchResults, results: Results) -> Table:
    """Return every trial's score, under the methods' names."""
    table = tuning.as_table()
    names = results.titles
    return replace(table, rows=tuple((names.get(str(label), label), *cells) for label, *cells in table.rows))


def chart_trials(name: str, tuning: GridSearchResults, label: str) -> TileMap:
    """Return a method's validation scores against its rates."""
    ranked = tuning.rank_trials(label)
    metric = tuning.metric
    keys = sorted(ranked[0].values, key=lambda key: (key != "client.lr", key != "strategy.server_lr"))[:2]
    ticks = [_list_ticks([trial.values[key] for trial in ranked]) for key in keys]
    cells: dict[tuple[int, ...], TuningCandidateResult] = {}
    for trial in ranked:
        place = [values.index(trial.values[key]) for key, values in zip(keys, ticks, strict=True)]
        cells.setdefault((*place, 0)[:2], trial)
    # Ranks, because one collapsed trial would otherwise give all good ones the same color.
    sign = 1 if higher_is_better(metric) else -1
    order = np.unique([sign * trial.mean for trial in cells.values() if trial.has_score])
    tiles = {}
    for (x, y), trial in cells.items():
        tiles[x, y] = Tile(None, text="×")
        if trial.has_score:
            depth = float(1 + np.searchsorted(order, sign * trial.mean)) / len(order)
            text = choose_digits(trial.mean, metric).format(trial.mean)
            tiles[x, y] = Tile(0, 0.08 + 0.92 * depth, text, is_framed=trial is ranked[0])
    texts = [[f"{v:.3g}" if type(v) is float else format_hyperparameter_value(v) for v in values] for values in ticks]
    axes = [*map(label_positions, keys, texts), label_positions("", [])]
    notes = (
        f"score: {tuning.selection_metric_text}",
        "a stronger color is better; ×: diverged; framed: chosen",
        "a cell shows its best trial's mean, and a search chooses among the trials to which it gave the most seeds",
        "a race keeps its starting values unless they are clearly beaten",
    )
    return TileMap(f"{name}: {describe_verdict(tuning, label)}", axes[0], axes[1], tiles, notes)


def _list_ticks(values: Sequence[Any]) -> list[Any]:
    distinct = [value for index, value in enumerate(values) if value not in values[:index]]
    return sorted(distinct) if all(isinstance(value, int | float) for value in distinct) else sorted(distinct, key=str)
