"""Plots of per-client scores: their distribution, and the scores by participation probability and by absence length."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from sqlalchemy import func, select

from fedsim.analysis.results.confidence_bands import ConfidenceBand, Rounds, Vector, compute_confidence_band
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.metrics.client_scores import (
    CLIENTS,
    ON_TRAINING_EXAMPLES,
    PREFIX,
    ClientScores,
    average_scores_by_rounds_absent,
)
from fedsim.metrics.event_json import array_from_bytes
from fedsim.metrics.registry import get_metric_bounds
from fedsim.store import schema
from fedsim.store.database import Store

MODEL_LABELS = {"client": "global model", "personal": "personal model", "last_seen": "model as last seen"}
"""The legend label of each model that a client can be evaluated with."""
_DECILES = 10
_PER_CLIENT_METRIC = re.compile(r"(client|cluster_client|personal|last_seen)_")

CurvePoints = tuple[Rounds, Vector, Vector]
"""One run's curve as three arrays: an integer id for each point, by which seeds are matched, and the x and y values."""


def note_training_examples(metric: str, summaries: Iterable[Mapping[str, Any]]) -> str:
    """Return a suffix for the title of a per-client metric if a run measured it on training examples, or else ""."""
    on_training = any((summary.get("judged") or {}).get("on") == ON_TRAINING_EXAMPLES for summary in summaries)
    is_per_client = _PER_CLIENT_METRIC.match(metric) and metric != "client_updates"
    return ", on training examples" if on_training and is_per_client else ""


def read_client_scores(store: Store, run: str) -> tuple[int, ClientScores] | None:
    """Return the round and the scores of a run's latest per-client evaluation, or None if it has none."""
    blobs = schema.blobs.c
    with store.read_connection() as connection:
        last = connection.execute(select(func.max(blobs.round)).where(blobs.run == run, blobs.name == CLIENTS)).scalar()
        if last is None:
            return None
        query = select(blobs.name, blobs.dtype, blobs.shape, blobs.data).where(blobs.run == run, blobs.round == last)
        rows = connection.execute(query.where(blobs.name.startswith(PREFIX, autoescape=True))).all()
    vectors = {name: array_from_bytes(dtype, json.loads(shape), data) for name, dtype, shape, data in rows}
    scores = ClientScores.from_named_arrays(vectors)
    return None if scores is None else (int(last), scores)


def _compute_score_percentiles(scores: ClientScores, kind: str) -> CurvePoints | None:
    values, percent = scores.values[kind][scores.included[kind]], np.arange(0, 101, 2)
    return (percent, percent.astype(np.float64), np.percentile(values, percent)) if len(values) else None


def _average_scores_by_participation(scores: ClientScores, kind: str) -> CurvePoints | None:
    if scores.probabilities is None:
        return None
    # As in the metrics, the deciles are always those of the clients that are not held out.
    trained = np.flatnonzero(scores.included["client"])
    deciles = np.array_split(trained[np.argsort(scores.probabilities[trained], kind="stable")], _DECILES)
    members = {k: part[counted] for k, part in enumerate(deciles) if (counted := scores.included[kind][part]).any()}
    x, y = (
        np.array([array[part].mean() for part in members.values()])
        for array in (scores.probabilities, scores.values[kind])
    )
    return (np.array([*members]), x, y) if members else None


def _average_client_scores_by_absence(scores: ClientScores, kind: str) -> CurvePoints | None:
    values = scores.get_scores_of_included_clients(kind)
    means = average_scores_by_rounds_absent(values, scores.rounds_absent)
    lengths = average_scores_by_rounds_absent(
        np.where(np.isnan(values), np.nan, scores.rounds_absent), scores.rounds_absent
    )
    if len(means) < 2:
        return None
    return (
        np.array([lengths_range.start for lengths_range in means]),
        np.array([*lengths.values()]),
        np.array([*means.values()]),
    )


@dataclass(frozen=True)
class ClientScorePlot:
    """One type of plot of per-client scores, such as accuracy against participation probability."""

    name: str
    title: str
    axis: str
    compute: Callable[[ClientScores, str], CurvePoints | None]


CLIENT_SCORE_PLOTS = (
    ClientScorePlot("distribution", "over clients", "percentile of the clients", _compute_score_percentiles),
    ClientScorePlot(
        "probability", "against p_i", "participation probability (deciles)", _average_scores_by_participation
    ),
    ClientScorePlot(
        "absence", "against absence", "rounds since the client took part", _average_client_scores_by_absence
    ),
)


def build_client_score_plots(runs: Mapping[str, Sequence[ClientScores]], band: str = "ci") -> list[MetricSubplot]:
    """Return plots of how a final metric, such as accuracy, varies across the clients.

    `runs` maps each strategy's label to its per-client scores, one set of scores per seed. The scores are plotted
    against the client's percentile, its participation probability, and the rounds since it last took part.

    Each strategy gets one curve. The curve shows the strategy's personalized models if it has any, and otherwise its
    global model. If there is only one strategy, the personalized and the global model each get a curve.
    """
    metric = next((seeds[0].metric for seeds in runs.values() if seeds), None)
    matching = {label: [scores for scores in seeds if scores.metric == metric] for label, seeds in runs.items()}
    curves = {
        label: (seeds, "personal" if "personal" in seeds[0].values else "client")
        for label, seeds in matching.items()
        if seeds
    }
    if len(runs) == 1 and curves:
        ((seeds, _),) = curves.values()
        curves = {MODEL_LABELS[kind]: (seeds, kind) for kind in seeds[0].values}
    name, panels = f"client_{metric}_mean", []
    for view in CLIENT_SCORE_PLOTS:
        bands = {}
        for label, (seeds, kind) in curves.items():
            if points := [*filter(None, (view.compute(scores, kind) for scores in seeds if kind in scores.values))]:
                bands[label] = _average_curves_over_seeds(points, band).clip_to_range(*get_metric_bounds(name))
        if bands:
            panels.append(MetricSubplot(f"{str(metric).replace('_', ' ')} {view.title}", bands, name, x_axis=view.axis))
    return panels


def _average_curves_over_seeds(points: Sequence[CurvePoints], band: str) -> ConfidenceBand:
    """Average curves of per-client scores over the seeds, and return the mean curve with its confidence band.

    Each x value is averaged over the seeds whose curve includes that x value.
    """
    keys = np.unique(np.concatenate([key for key, _, _ in points]))
    x, y = np.full((2, len(points), len(keys)), np.nan)
    for seed, (key, x_values, y_values) in enumerate(points):
        x[seed, keys.searchsorted(key)], y[seed, keys.searchsorted(key)] = x_values, y_values
    return replace(compute_confidence_band([(keys, row) for row in y], kind=band), rounds=np.nanmean(x, axis=0))


def build_client_score_plot_data(store: Store, run: str) -> dict[str, object]:
    """Return the plots of a run's latest per-client evaluation as JSON data.

    The `views` entry lists the plots. It is empty if the run has no per-client evaluation.
    """
    evaluation = read_client_scores(store, run)
    if evaluation is None:
        return {"round": None, "metric": None, "views": []}
    round, scores = evaluation
    views = []
    for view in CLIENT_SCORE_PLOTS:
        points = {kind: view.compute(scores, kind) for kind in scores.values}
        curves = [
            {"model": kind, "label": MODEL_LABELS[kind], "x": curve[1].tolist(), "y": curve[2].tolist()}
            for kind, curve in points.items()
            if curve is not None and np.isfinite([curve[1], curve[2]]).all()
        ]
        views += [{"name": view.name, "title": view.title, "axis": view.axis, "curves": curves}] if curves else []
    return {"round": round, "metric": scores.metric, "views": views}
