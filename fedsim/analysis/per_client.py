"""Plots of per-client scores: their distribution, and the scores by participation probability and by absence length."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
from sqlalchemy import func, select

from fedsim.analysis.bands import ConfidenceBand, Rounds, Vector, compute_band
from fedsim.analysis.figures import Panel
from fedsim.analysis.frames import find_complete_store, open_for_reading
from fedsim.analysis.outcome import RunResult
from fedsim.core import ScenarioError
from fedsim.metrics.client_scores import CLIENTS, PREFIX, ClientScores, group_by_absence
from fedsim.metrics.event_json import array_from_bytes
from fedsim.metrics.registry import get_metric_bounds
from fedsim.store import schema
from fedsim.store.database import Store

MODELS = {"client": "global model", "personal": "personal model", "last_seen": "model as last seen"}
"""The label of each kind of model."""
_DECILES = 10

Points = tuple[Rounds, Vector, Vector]
"""A curve of one run: the keys by which seeds are aligned, the x values and the y values."""


def find_stand_in(metric: str) -> str:
    """Return the global model's metric to use for a `personal_` metric when a run has no personal models.

    >>> find_stand_in("personal_accuracy_mean"), find_stand_in("test_loss")
    ('client_accuracy_mean', 'test_loss')
    """
    return f"client_{metric.removeprefix('personal_')}" if metric.startswith("personal_") else metric


def scores_untrained(metric: str, summary: Mapping[str, object]) -> bool:
    """Return whether `metric` evaluates a global model that is incomplete, because its private layers never trained."""
    judged = summary.get("judged")
    incomplete = isinstance(judged, Mapping) and judged.get("global_model") == "incomplete"
    return incomplete and metric.startswith(("test_", "client_"))


def put_personal_first(metrics: Iterable[str]) -> list[str]:
    """Sort the metrics `personal_*_mean` first, because they are the main result of a personalized run."""
    return sorted(metrics, key=lambda name: not (name.startswith("personal_") and name.endswith("_mean")))


def read_client_scores(store: Store, run: str) -> tuple[int, ClientScores] | None:
    """Return the round and the scores of a run's latest per-client evaluation, or None if it has none."""
    blobs = schema.blobs.c
    with store.reading() as connection:
        last = connection.execute(select(func.max(blobs.round)).where(blobs.run == run, blobs.name == CLIENTS)).scalar()
        if last is None:
            return None
        query = select(blobs.name, blobs.dtype, blobs.shape, blobs.data).where(blobs.run == run, blobs.round == last)
        rows = connection.execute(query.where(blobs.name.startswith(PREFIX, autoescape=True))).all()
    found = {name: array_from_bytes(dtype, json.loads(shape), data) for name, dtype, shape, data in rows}
    scores = ClientScores.from_vectors(found)
    return None if scores is None else (int(last), scores)


def read_final_scores(runs: Sequence[RunResult]) -> list[ClientScores]:
    """Return the final scores of those runs that evaluated clients and whose store is available."""
    found = []
    for run in runs:
        place = find_complete_store(run.folder, run.summary) if "judged" in run.summary else None
        if place is not None:
            with suppress(ScenarioError), open_for_reading(place) as store:  # The store may have been removed.
                found.append(read_client_scores(store, str(run.summary["run"])))
    return [scores for _, scores in filter(None, found)]


def _compute_percentiles(scores: ClientScores, kind: str) -> Points | None:
    values, percent = scores.values[kind][scores.counted[kind]], np.arange(0, 101, 2)
    return (percent, percent.astype(np.float64), np.percentile(values, percent)) if len(values) else None


def _average_by_probability(scores: ClientScores, kind: str) -> Points | None:
    if scores.probabilities is None:
        return None
    # All kinds use the deciles of the clients that are not held out, as the metrics do.
    trained = np.flatnonzero(scores.counted["client"])
    deciles = np.array_split(trained[np.argsort(scores.probabilities[trained], kind="stable")], _DECILES)
    kept = {k: part[counted] for k, part in enumerate(deciles) if (counted := scores.counted[kind][part]).any()}
    x, y = (
        np.array([one[part].mean() for part in kept.values()]) for one in (scores.probabilities, scores.values[kind])
    )
    return (np.array([*kept]), x, y) if kept else None


def _average_by_absence(scores: ClientScores, kind: str) -> Points | None:
    values = scores.get_counted(kind)
    means = group_by_absence(values, scores.absence)
    lengths = group_by_absence(np.where(np.isnan(values), np.nan, scores.absence), scores.absence)
    if len(means) < 2:
        return None
    return np.array([one.start for one in means]), np.array([*lengths.values()]), np.array([*means.values()])


@dataclass(frozen=True)
class View:
    """One way to plot the clients' scores. `title` follows the metric's name, and `axis` labels the x axis."""

    name: str
    title: str
    axis: str
    compute: Callable[[ClientScores, str], Points | None]


VIEWS = (
    View("distribution", "over clients", "percentile of the clients", _compute_percentiles),
    View("probability", "against p_i", "participation probability (deciles)", _average_by_probability),
    View("absence", "against absence", "rounds since the client took part", _average_by_absence),
)


def build_client_panels(runs: Mapping[str, Sequence[ClientScores]]) -> list[Panel]:
    """Return one panel for each view that applies. `runs` gives the final scores of each seed, by label.

    With several labels, each has one curve: that of its personal models, or else that of its global model. A single
    label has a curve for each kind of model.
    """
    metric = next((seeds[0].metric for seeds in runs.values() if seeds), None)
    shown = {label: [one for one in seeds if one.metric == metric] for label, seeds in runs.items()}
    curves = {
        label: (seeds, "personal" if "personal" in seeds[0].values else "client")
        for label, seeds in shown.items()
        if seeds
    }
    if len(runs) == 1 and curves:
        ((seeds, _),) = curves.values()
        curves = {MODELS[kind]: (seeds, kind) for kind in seeds[0].values}
    name, panels = f"client_{metric}_mean", []
    for view in VIEWS:
        bands = {}
        for label, (seeds, kind) in curves.items():
            if points := [*filter(None, (view.compute(one, kind) for one in seeds if kind in one.values))]:
                bands[label] = _average_seeds(points).clip_to_range(*get_metric_bounds(name))
        if bands:
            panels.append(Panel(f"{str(metric).replace('_', ' ')} {view.title}", bands, name, over=view.axis))
    return panels


def _average_seeds(points: Sequence[Points]) -> ConfidenceBand:
    """Return the mean curve over seeds with its confidence band. A seed counts only where it has a point."""
    keys = np.unique(np.concatenate([key for key, _, _ in points]))
    x, y = np.full((2, len(points), len(keys)), np.nan)
    for seed, (key, across, up) in enumerate(points):
        x[seed, keys.searchsorted(key)], y[seed, keys.searchsorted(key)] = across, up
    return replace(compute_band([(keys, row) for row in y]), rounds=np.nanmean(x, axis=0))


def describe_client_scores(store: Store, run: str) -> dict[str, object]:
    """Return the curves of a run's latest per-client evaluation as plain data. `views` is empty if it has none."""
    found = read_client_scores(store, run)
    if found is None:
        return {"round": None, "metric": None, "views": []}
    round, scores = found
    views = []
    for view in VIEWS:
        points = {kind: view.compute(scores, kind) for kind in scores.values}
        curves = [
            {"model": kind, "label": MODELS[kind], "x": one[1].tolist(), "y": one[2].tolist()}
            for kind, one in points.items()
            if one is not None and np.isfinite([one[1], one[2]]).all()
        ]
        views += [{"name": view.name, "title": view.title, "axis": view.axis, "curves": curves}] if curves else []
    return {"round": round, "metric": scores.metric, "views": views}
