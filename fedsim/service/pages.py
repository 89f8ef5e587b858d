"""The charts of a run's page and of the page that compares runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedsim.analysis.render.dashboard import render_chart, render_json
from fedsim.analysis.results.confidence_bands import ConfidenceBand
from fedsim.analysis.results.facts import list_chart_caveats
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.limits import list_limits
from fedsim.analysis.results.run_set import RecordedRun
from fedsim.analysis.results.troubles import Trouble
from fedsim.analysis.results.variance import is_estimate
from fedsim.analysis.results.x_axis import get_metric_for_axis
from fedsim.analysis.views import dashboard_run
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.analysis.views.dashboard import (
    AXES,
    Drawing,
    list_choices,
    list_trouble_notes,
    list_windows,
    name_curve,
    name_group,
)
from fedsim.metrics.declarations import select_metrics
from fedsim.service.dashboard_live_updates import MAX_TAGGED, select_dashboard_metrics
from fedsim.service.run_comparison import is_shown_in_percent, read_results, resolve_band
from fedsim.store.database import Store


def build_run_page(
    store: Store, run: str, drawing: Drawing, metrics: Sequence[str] = (), trouble: Trouble | None = None
) -> dict[str, Any]:
    """Return a run's latest numbers and its charts: those of `metrics`, or else those that declare one."""
    results = read_results(store, [run])
    runs = results.runs
    (method,) = results.methods.values()
    shown = select_dashboard_metrics(store, run)
    valid = [name for name in runs.metrics if runs.runs[0].choose_metric(name, any_data=True) == name]
    quantities = {
        key: names[:MAX_TAGGED] for key, names in dashboard_run.group_by_quantity(dict.fromkeys(valid)).items()
    }
    declared = [key for key in dashboard_run.group_by_quantity(shown) if not dashboard_run.WITHOUT_CHART.fullmatch(key)]
    groups = [*map(name_group, declared)]
    declared.sort(key=lambda key: groups.index(name_group(key)))
    keys = [key for key in dict.fromkeys(metrics or declared) if key in quantities]
    charts = []
    for key in keys:
        chart = dashboard_run.chart_quantity(runs, key, quantities[key], method.style, drawing)
        charts.append(render_chart(chart, drawing.points) | {"metrics": quantities[key]})
    charts += [render_chart(chart, drawing.points) for chart in dashboard_run.chart_details(store, results)]
    subject = f"{method.name}, seed {runs.runs[0].seed}"
    if trouble is not None:
        subject += f" ({trouble.word})"
    has_estimate = any(map(is_estimate, shown.values()))
    recorded = {"round", *runs.metrics}
    if runs.has_metric("bytes_up"):
        recorded.add("bytes")
    return {
        "title": runs.runs[0].title,
        "method": method.name,
        "ending": dashboard_run.explain_ending(runs.runs[0], trouble),
        "trouble": trouble and trouble.word,
        "limits": [note.replace("`", "") for note in list_limits({"": results})],
        "shown": keys,
        "metrics": list_choices({key: runs.define(names[0]).display_name for key, names in quantities.items()}),
        "windows": list_windows(runs),
        "latest": render_json(dashboard_run.tabulate_latest(store, runs.runs[0], shown, has_estimate=has_estimate)),
        "charts": [chart | {"subject": subject} for chart in charts],
        "axes": {x: title for x, (title, names) in AXES.items() if recorded & {*map(get_metric_for_axis, names)}},
    }


def build_compare_page(
    store: Store,
    ids: Sequence[str],
    metrics: Sequence[str],
    drawing: Drawing,
    troubles: Mapping[str, Trouble],
    *,
    is_apart: bool,
    are_trials: bool,
) -> dict[str, Any]:
    """Return a chart for each metric. Without `metrics`, the page is new: its study chooses them and the baseline."""
    results = read_results(store, ids)
    runs = results.runs
    # The link to a method's trials lists the chosen one first.
    if not metrics and not are_trials:
        planned = sorted(runs.runs, key=lambda run: (run.position, run.row.started))
        planned.sort(key=lambda run: not (run.entry and run.entry.is_baseline))
        results = read_results(store, [run.row.run for run in planned])
    ranked = select_metrics(runs.metrics, "table", runs.define) or runs.metrics
    if runs.main_metric is not None:
        ranked = [runs.main_metric]
    metrics = [name for name in dict.fromkeys(metrics) if name in runs.metrics] or ranked[:1]
    drawing = replace(drawing, band=resolve_band(results, drawing.band), fits_band=drawing.band == "auto")
    charts = [_chart_methods(results, metric, drawing, troubles, is_apart=is_apart) for metric in metrics]
    return {
        "runs": [run.row.run for run in results.runs.runs],
        "is_running": any(run.row.status == "running" for run in runs.runs),
        "shown": metrics,
        "metrics": list_choices({name: runs.mark_title(name) for name in runs.metrics}),
        "windows": list_windows(runs),
        "charts": [render_chart(chart, drawing.points) for chart in charts],
        "troubles": {run: trouble.word for run, trouble in troubles.items()},
        "are_trials": are_trials,
        "axes": {x: title for x, (title, _) in AXES.items()},
    }


def _chart_methods(
    results: Results, metric: str, drawing: Drawing, troubles: Mapping[str, Trouble], *, is_apart: bool
) -> MetricSubplot:
    runs = results.runs
    in_percent = is_shown_in_percent(runs, metric)
    curves: dict[str, ConfidenceBand] = {}
    styles: dict[str, int] = {}
    groups: dict[str, str] = {}
    titles: dict[RecordedRun, str] = {}
    for label, method in results.methods.items():
        drawn = results.groups[label] if is_apart else [*results.drawn[label].values()]
        entry = name_curve(runs, metric, method.name, drawn)
        own = {run: f"{method.name}, seed {run.seed}" for run in drawn}
        lines = {f"{title} ({run.row.run[:4]})": [run] for run, title in own.items()} if is_apart else {entry: drawn}
        curves |= {name: drawing.average(runs, seeds, metric) for name, seeds in lines.items()}
        styles |= dict.fromkeys(lines, method.style)
        groups |= dict.fromkeys(lines, entry)
        titles |= own
    notes = [*list_chart_caveats({"": replace(results, in_percent=True)}, metric)]
    # The caveats name the seeds that fell behind the others.
    unnamed = {run: trouble for run, trouble in troubles.items() if not trouble.is_relative}
    notes += list_trouble_notes(unnamed, titles)
    if is_apart:
        notes.insert(0, "one curve for each seed")
    return replace(drawing.chart(runs, metric, curves, styles, *notes), in_percent=in_percent, groups=groups)
