"""What tuning chose for each method, and its trials."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.facts import UNKNOWN, Settings, describe_margin
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Method, Preparation, add_setting
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult, describe_outcome
from fedsim.analysis.views.chart import Tile, TileMap, label_positions
from fedsim.analysis.views.table import Table, format_hyperparameter_value
from fedsim.metrics.registry import higher_is_better


def _list_prepared_methods(settings: Settings) -> dict[str, Method]:
    methods = ((setting, method) for setting, results in settings.items() for method in results.methods.values())
    return {add_setting(method.name, setting): method for setting, method in methods if method.preparation}


def list_preparations(settings: Settings) -> dict[str, Preparation]:
    """Return how each method was prepared in each setting, as far as that is known."""
    return {name: one.preparation for name, one in _list_prepared_methods(settings).items() if one.preparation}


def build_choices_table(settings: Settings, *, with_verdicts: bool = False) -> Table | None:
    """Return each method's trials, chosen values and tuning margin, or None if none was tuned."""
    methods = _list_prepared_methods(settings)
    prepared = list_preparations(settings)
    users: dict[str, list[str]] = {}
    for name, one in prepared.items():
        if one.trials:
            users.setdefault(one.chosen_by, []).append(name)
    if not users:
        return None
    criteria = [f"for {' and '.join(names)}, by {text}" if k else text for k, (text, names) in enumerate(users.items())]
    columns = {
        "": [*prepared],
        "runs": [_count_runs(one) for one in prepared.values()],
        "chosen": [one.trials[0]["values"] if one.trials else "" for one in prepared.values()],
    }
    margins = [describe_margin(method) for method in methods.values()]
    # Without a margin, only the verdict shows that a choice lies at the edge of its grid.
    if with_verdicts or UNKNOWN in margins:
        columns["verdict"] = [one.verdict for one in prepared.values()]
    columns["tuning margin"] = margins
    return replace(Table.from_columns(f"Tuned by {'; '.join(criteria)}", columns), prose=len(columns) - 2)


def _count_runs(one: Preparation) -> str:
    runs = sum(len(trial["runs"]) for trial in one.trials)
    lost = Counter(trial["score"] for trial in one.trials if trial["score"] in ("diverged", "failed"))
    notes = ", ".join(f"{count} {kind}" for kind, count in lost.items())
    return f"{runs} ({notes})" if notes else str(runs)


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
        "a stronger color is better; ×: diverged or failed; framed: chosen",
        "a cell shows its best trial's mean; seeds differ in difficulty, so the chosen cell need not have the best",
    )
    return TileMap(f"{name}: {describe_outcome(tuning, label)}", axes[0], axes[1], tiles, notes)


def _list_ticks(values: Sequence[Any]) -> list[Any]:
    distinct = [value for index, value in enumerate(values) if value not in values[:index]]
    return sorted(distinct) if all(isinstance(value, int | float) for value in distinct) else sorted(distinct, key=str)
