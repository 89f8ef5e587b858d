"""Lay a method's trials out over its two rates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.search_maps import MapAxis, MapCell, SearchMap
from fedsim.analysis.views.chart import Tile, TileMap, label_positions
from fedsim.analysis.views.table import format_hyperparameter_value, format_settings
from fedsim.core.addresses import hide_option
from fedsim.metrics.metric import Metric

Values = Mapping[str, Any]


class Trial(Protocol):
    """What a map reads of a `TuningCandidateResult`."""

    @property
    def label(self) -> str: ...
    @property
    def values(self) -> Values: ...
    @property
    def run_ids(self) -> tuple[str, ...]: ...
    @property
    def settings_text(self) -> str: ...
    @property
    def mean(self) -> float: ...
    @property
    def has_score(self) -> bool: ...


class Tuning(Protocol):
    """What a map reads of `GridSearchResults`, which plots itself with this module."""

    @property
    def margins(self) -> Mapping[str, float | None]: ...
    @property
    def selection_metric_text(self) -> str: ...
    @property
    def _score_name(self) -> str: ...
    def of_method(self, label: str) -> Tuning: ...
    def rank_trials(self, label: str) -> Sequence[Trial]: ...
    def _define(self, label: str) -> Metric: ...


def map_search(name: str, tuning: Tuning | None, label: str, pending: Mapping[str, Values] | None = None) -> SearchMap:
    """Return a method's map. `pending` has the values of the runs that have not ended, by their folders' names."""
    pending = pending or {}
    ranked = [] if tuning is None else tuning.rank_trials(label)
    tried = [*(trial.values for trial in ranked), *pending.values()]
    keys = sorted(tried[0] if tried else (), key=lambda key: (key != "client.lr", key != "strategy.server_lr"))[:2]
    ticks = [_list_ticks([values[key] for values in tried]) for key in keys]

    def locate(values: Values) -> tuple[int, int]:
        x, y, *_ = (*(own.index(values[key]) for key, own in zip(keys, ticks, strict=True)), 0, 0)
        return x, y

    shown: dict[tuple[int, int], Trial] = {}
    for trial in ranked:
        shown.setdefault(locate(trial.values), trial)
    cells = _score_cells(shown, tuning.of_method(label)) if tuning and shown else {}
    for folder, values in pending.items():
        place = locate(values)
        cell = cells.get(place) or MapCell(*place, format_settings(values))
        cells[place] = replace(cell, pending=(*cell.pending, folder))
    axes = [
        MapAxis(key, tuple(_format_tick(hide_option(key, tick)) for tick in own))
        for key, own in zip(keys, ticks, strict=True)
    ]
    x, y, *_ = (*axes, MapAxis(), MapAxis())
    search = SearchMap(name, 0, 0, x=x, y=y, cells=tuple(cells.values()))
    if tuning is None or not ranked or not ranked[0].has_score:
        return search
    own = tuning.of_method(label)
    digits = choose_digits(ranked[0].mean, own._define(label))
    margin = tuning.margins.get(label)
    return replace(
        search,
        score=own._score_name,
        best=digits.format(ranked[0].mean),
        leader=ranked[0].settings_text,
        margin="" if margin is None else digits.format(margin),
    )


def chart_trials(title: str, tuning: Tuning, label: str) -> TileMap:
    """Return a method's validation scores against its rates."""
    search = map_search(title, tuning, label)
    tiles = {}
    for cell in search.cells:
        tiles[cell.x, cell.y] = Tile(None, text="×")
        if cell.score:
            tiles[cell.x, cell.y] = Tile(0, 0.08 + 0.92 * cell.strength, cell.score, is_framed=cell.is_leader)
    x = label_positions(search.x.name, search.x.ticks)
    y = label_positions(search.y.name, search.y.ticks if search.y.name else [])
    notes = (
        f"score: {tuning.selection_metric_text}",
        "a stronger color is better; ×: diverged or failed; framed: chosen",
        "a cell shows its best trial's mean; seeds differ in difficulty, so the chosen cell need not have the best",
    )
    return TileMap(title, x, y, tiles, notes)


def _score_cells(shown: Mapping[tuple[int, int], Trial], tuning: Tuning) -> dict[tuple[int, int], MapCell]:
    leader = next(iter(shown.values()))
    metric = tuning._define(leader.label)
    # Ranks, because one collapsed trial would otherwise give all good ones the same color.
    sign = 1 if metric.better == "higher" else -1
    order = np.unique([sign * trial.mean for trial in shown.values() if trial.has_score])
    cells = {}
    for place, trial in shown.items():
        cell = MapCell(*place, trial.settings_text, has_failed=not trial.has_score)
        if trial.has_score:
            depth = float(1 + np.searchsorted(order, sign * trial.mean)) / len(order)
            score = choose_digits(trial.mean, metric).format(trial.mean)
            cell = replace(cell, score=score, strength=round(depth, 3), is_leader=trial is leader)
        cells[place] = replace(cell, runs=tuple(filter(None, trial.run_ids)))
    return cells


def _list_ticks(values: Sequence[Any]) -> list[Any]:
    distinct: list[Any] = []
    for value in values:
        if value not in distinct:
            distinct.append(value)
    return sorted(distinct) if all(isinstance(value, int | float) for value in distinct) else sorted(distinct, key=str)


def _format_tick(value: Any) -> str:
    return f"{value:.3g}" if type(value) is float else format_hyperparameter_value(value)
