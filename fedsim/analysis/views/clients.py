"""Views of how clients differ: in their scores, their epsilon and the staleness of their updates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, Rounds, Vector, compute_band_at
from fedsim.analysis.results.facts import format_mean, list_caveats
from fedsim.analysis.results.grouped import Results, Summaries
from fedsim.analysis.results.run_set import note_training_examples
from fedsim.analysis.results.vectors import read_client_scores
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.analysis.views.table import Table
from fedsim.metrics.client_scores import ClientScores, average_scores_by_rounds_absent, number_tenths
from fedsim.metrics.registry import get_metric_bounds
from fedsim.metrics.tenths import AXIS, TENTHS, collect_tenths
from fedsim.privacy.description import describe_guarantee
from fedsim.store.database import Store

MODEL_LABELS = {"client": "global model", "personal": "personal model", "last_seen": "model as last seen"}
"""The legend label of each model that a client can be evaluated with."""

CurvePoints = tuple[Rounds, Vector, Vector]
"""One run's curve as three arrays: an integer id for each point, by which seeds are matched, and the x and y values."""


def _compute_score_percentiles(scores: ClientScores, kind: str) -> CurvePoints | None:
    values = scores.values[kind][scores.included[kind]]
    percent = np.arange(0, 101, 2)
    return (percent, percent.astype(np.float64), np.percentile(values, percent)) if len(values) else None


def _average_ties(probabilities: Vector, values: Vector) -> Vector:
    """Replace each value with the mean of those that have its probability.

    Ties fall into deciles by client ID, so a curve would otherwise take its slope from two arbitrary groups.

    >>> _average_ties(np.array([0.5, 0.5, 1.0]), np.array([1.0, 3.0, 7.0])).tolist()
    [2.0, 2.0, 7.0]
    """
    _, level = np.unique(np.round(probabilities, 12), return_inverse=True)
    return np.asarray(np.bincount(level, values) / np.bincount(level), np.float64)[level]


def _average_scores_by_participation(scores: ClientScores, kind: str) -> CurvePoints | None:
    if scores.probabilities is None:
        return None
    # As in the metrics, the deciles are always those of the clients that are not held out.
    trained = np.flatnonzero(scores.included["client"])
    tenths = number_tenths(scores.probabilities, trained) if scores.tenths is None else scores.tenths
    deciles = [trained[tenths[trained] == number] for number in range(1, TENTHS + 1)]
    members = {k: part[counted] for k, part in enumerate(deciles) if (counted := scores.included[kind][part]).any()}
    values = scores.values[kind].astype(np.float64)
    shown = trained[scores.included[kind][trained]]
    values[shown] = _average_ties(scores.probabilities[shown], values[shown])
    x, y = (np.array([array[part].mean() for part in members.values()]) for array in (scores.probabilities, values))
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
    panels = []
    for view in CLIENT_SCORE_PLOTS:
        points = {
            label: [view.compute(scores, kind) for scores in seeds if kind in scores.values]
            for label, (seeds, kind) in curves.items()
        }
        panels += _plot(
            f"{str(metric).replace('_', ' ')} {view.title}", f"client_{metric}_mean", view.axis, points, band
        )
    return panels


def build_client_panels(results: Results, band: str) -> list[MetricSubplot]:
    """Return all plots of this module for which the runs have values."""
    panels = build_staleness_panels(results.summaries, band) + build_client_score_plots(
        results.read_client_scores(), band
    )
    for name, by_label in _collect_tenths(results.summaries).items():
        points = {label: [_as_points(range(1, TENTHS + 1), row) for row in seeds] for label, seeds in by_label.items()}
        panels += _plot(results.runs.catalog.define(name).display_name, name, AXIS, points, band)
    points = {}
    for label, runs in results.summaries.items():
        seeds = [groups for run in runs if (groups := run.get("privacy", {}).get("by_probability"))]
        if seeds and len(set(seeds[0]["p"])) > 1 and len({len(groups["p"]) for groups in seeds}) == 1:
            tenths = (_as_points(groups["p"], groups["epsilon"]) for groups in seeds)
            points[label] = [(keys, p, _average_ties(p, epsilons)) for keys, p, epsilons in tenths]
    axis = "participation probability, or share of rounds"
    return panels + _plot("epsilon against p_i", "dp_epsilon", axis, points, band)


def build_group_tables(results: Results) -> Iterator[Table]:
    """Yield the table of each method's results in each named group of clients, if the runs have groups."""
    tagged = (name.partition(".") for name in results.runs.metrics if name.startswith("group_"))
    metrics = dict.fromkeys(base for base, dot, _ in tagged if dot)
    rows = []
    for label, runs in results.drawn.items():
        sections = [run.get_summary_section("groups") for run in runs.values()]
        for group in dict.fromkeys(name for section in sections for name in section):
            target = np.mean([section[group]["target_weight"] for section in sections if group in section])
            means = (format_mean(results, label, f"{metric}.{group}") for metric in metrics)
            rows.append((results.titles[label], group, *means, f"{target:.3f}"))
    if rows:
        header = ("", "group", *(name.removeprefix("group_").replace("_", " ") for name in metrics), "target weight")
        notes = list_caveats({"": results}, *metrics)
        if any(note_training_examples(f"{metric}.", results.runs.runs) for metric in metrics):
            notes = ("The groups' scores are on training examples.", *notes)
        yield Table("By group (mean over seeds)", header, tuple(rows), notes, stub=2)


def build_client_tables(results: Results) -> Iterator[Table]:
    """Yield the results by group, what each epsilon means, and the final metrics by tenth of p_i."""
    yield from build_group_tables(results)
    summaries = {results.titles[label]: runs for label, runs in results.summaries.items()}
    rows = []
    for method, runs in summaries.items():
        guarantees = {tuple(describe_guarantee(run["privacy"]).items()): None for run in runs if "privacy" in run}
        rows += [(method, name, text) for guarantee in guarantees for name, text in guarantee]
    if rows:
        yield Table("What epsilon means", ("", "", ""), tuple(rows), prose=2)
    for name, methods in _collect_tenths(summaries).items():
        means = ((method, *(f"{mean:.3g}" for mean in np.mean(seeds, axis=0))) for method, seeds in methods.items())
        title = f"{results.runs.define(name).display_name} (1 takes part least)"
        yield Table(title, ("", *map(str, range(1, TENTHS + 1))), tuple(means))


def build_staleness_panels(summaries: Summaries, band: str = "ci") -> list[MetricSubplot]:
    """Plot the cumulative distribution of the staleness of client updates, for each asynchronous strategy."""
    points = {}
    for label, runs in summaries.items():
        seeds = [run["staleness"]["percentiles"] for run in runs if "staleness" in run]
        steps = np.unique(seeds)
        points[label] = [_as_points(steps, np.searchsorted(own[1:], steps, side="right") / 100) for own in seeds]
    return _plot("share of updates with at most this staleness", "share", "staleness", points, band)


def _collect_tenths(runs: Summaries) -> dict[str, dict[str, list[list[float]]]]:
    metrics: dict[str, dict[str, list[list[float]]]] = {}
    for label, summaries in runs.items():
        for summary in summaries:
            for name, values in collect_tenths(summary.get("final") or {}).items():
                metrics.setdefault(name, {}).setdefault(label, []).append(values)
    return metrics


def _as_points(x: Any, y: Any) -> CurvePoints:
    return np.arange(len(x)), np.array(x, np.float64), np.array(y, np.float64)


def _plot(
    title: str, metric: str, axis: str, points: Mapping[str, Iterable[CurvePoints | None]], band: str
) -> list[MetricSubplot]:
    bounds = (0, 1) if metric == "share" else get_metric_bounds(metric)
    seeds = {label: [*filter(None, own)] for label, own in points.items()}
    curves = {
        label: _average_curves_over_seeds(own, band).clip_to_range(*bounds) for label, own in seeds.items() if own
    }
    return [MetricSubplot(title, curves, metric, x_axis=axis)] if curves else []


def _average_curves_over_seeds(points: Sequence[CurvePoints], band: str) -> ConfidenceBand:
    """Average curves of per-client scores over the seeds, and return the mean curve with its confidence band.

    Each x value is averaged over the seeds whose curve includes that x value.
    """
    keys = np.unique(np.concatenate([key for key, _, _ in points]))
    x, y = np.full((2, len(points), len(keys)), np.nan)
    for seed, (key, x_values, y_values) in enumerate(points):
        x[seed, keys.searchsorted(key)] = x_values
        y[seed, keys.searchsorted(key)] = y_values
    return compute_band_at(np.nanmean(x, axis=0), y, band)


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
