"""The page of one run: its latest numbers, and its charts."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import nan

import numpy as np

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.outlines import read_means
from fedsim.analysis.results.run_set import UNRELIABLE, RecordedRun, RunSet, note_training_examples
from fedsim.analysis.results.troubles import Trouble
from fedsim.analysis.results.update_error import describe_update_error
from fedsim.analysis.results.variance import (
    FROM_PROBE,
    PROBED_VARIANCE,
    WINDOW,
    average_between,
    describe_second_half,
    is_estimate,
    scale_by_server_rate,
)
from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.chart import Bars, MetricSubplot, Picture
from fedsim.analysis.views.classes import chart_run_classes
from fedsim.analysis.views.clients import build_client_panels
from fedsim.analysis.views.dashboard import Drawing
from fedsim.analysis.views.run import chart_graphs, chart_participation
from fedsim.analysis.views.table import Table
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.class_scores import list_never_predicted, name_classes
from fedsim.metrics.doubts import get_probed_rule
from fedsim.metrics.measured.time import VIRTUAL_S
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.registry import get_display_name
from fedsim.metrics.sampling_summary import find_second_half
from fedsim.metrics.tenths import AXIS, SUFFIX, is_tenth
from fedsim.store.database import Store
from fedsim.store.queries import read_latest_metric_values, read_metric_curves

WITHOUT_CHART = re.compile(
    r"virtual_s|client_updates|node_accuracy_(q..|median)|(client|personal|last_seen)_.+_(sd|[pq]\d+|seen|absent)"
)
"""These metrics are an axis or a band, or part of a chart about all clients."""
LOST = "the run has stopped reporting, so it was killed or cannot reach the database"
_STATISTIC = re.compile(r"_(min|max|worst_decile|never_seen|held_out)$")
_HEADLINES = (
    "personal_accuracy_mean", "test_accuracy", "node_accuracy_mean", "test_loss", "distance", "consensus_distance",
    "sampling_variance", "objective_tv", "dp_epsilon", "virtual_s", "client_updates", "cohort_size",
)  # fmt: skip
_PHASES = {
    "choose_s": "choose", "send_s": "send", "train_s": "train (slowest worker)", "ship_s": "transfer and wait",
    "step_s": "step", "record_s": "record", "evaluate_s": "evaluate", "save_s": "save", "probe_s": "probe",
}  # fmt: skip


def group_by_quantity(names: Collection[str]) -> dict[str, list[str]]:
    """Return the metrics of each chart: the tags of one metric, or a mean and other statistics of the same values.

    >>> group_by_quantity(["test_loss", "train_loss", "staleness_max", "staleness_mean"])
    {'test_loss': ['test_loss'], 'train_loss': ['train_loss'], 'staleness_mean': ['staleness_mean', 'staleness_max']}
    """
    charts: dict[str, list[str]] = {}
    for name in names:
        mean = _STATISTIC.sub("_mean", name)
        key = (mean if mean in names and not MetricCatalog().is_custom(name) else name).partition(".")[0]
        charts.setdefault(key, []).insert(0 if name in (key, f"{key}.this") else len(names), name)
    return charts


def chart_quantity(runs: RunSet, key: str, names: Sequence[str], style: int, drawing: Drawing) -> MetricSubplot | Bars:
    """Return the chart of one entry of `group_by_quantity`. Its first curve has the style of the run's method."""
    declaration = runs.define(names[0])
    drawing = replace(drawing, is_compared=False, smooth=1 if key.endswith(SUFFIX) else drawing.smooth)
    labels = [re.sub("^this$", "this run", name.partition(".")[2]) or runs.get_title(name) for name in names]
    if get_probed_rule(key):
        labels = [
            label + UNRELIABLE if runs.find_doubts(name) else label for label, name in zip(labels, names, strict=True)
        ]
    curves = {label: drawing.average(runs, runs.runs, name) for label, name in zip(labels, names, strict=True)}
    if key.endswith(SUFFIX):
        latest = {tag: float(curves[tag].mean[-1]) for tag in sorted(curves, key=len) if len(curves[tag].mean)}
        return Bars(declaration.display_name, latest, AXIS, ("at the latest evaluation",))
    title = declaration.display_name
    notes = [declaration.meaning.replace("`", "")]
    notes += dict.fromkeys(reason.replace("`", "") for name in names for reason in runs.find_doubts(name).values())
    if key.endswith("_mean") and len(names) > 1:
        title = re.sub(r",? mean\b", "", title)
    if is_estimate(declaration):
        is_unreliable = "unreliable" in title
        title = get_display_name(key)
        if runs.probed:
            title += FROM_PROBE
        if is_unreliable:
            title += ", unreliable"
    ends = [drawing.average(runs, runs.runs, key.removesuffix("mean") + q) for q in ("q10", "q90") if "_mean" in key]
    if ends and all(len(end.mean) for end in ends):
        low, high = (np.interp(curves[labels[0]].rounds, end.rounds, end.mean) for end in ends)
        curves[labels[0]] = replace(curves[labels[0]], low=low, high=high)
        notes.append("band: 10th to 90th percentile")
    styles = {label: style + k for k, label in enumerate(curves)}
    title += note_training_examples(names[0], runs.runs)
    chart = drawing.chart(runs, names[0], curves, styles, *notes)
    # Its title names the unit that was chosen for the time.
    return chart if key == VIRTUAL_S else replace(chart, title=title, quantity=title)


def chart_details(store: Store, results: Results) -> Iterator[Picture | Bars]:
    """Yield the charts of a run's clients, and of where its time goes."""
    row = results.runs.runs[0].row
    # Summaries that were sent to a service can have any form.
    with suppress(TypeError, LookupError, AttributeError, ValueError):
        for chart in build_client_panels(results, "none"):
            if not is_tenth(chart.metric):
                is_share = chart.metric == "share" or results.runs.catalog.get_bounds(chart.metric)[1] == 1
                yield replace(chart, in_percent=is_share)
    yield from chart_run_classes(row.summary)
    if means := read_means(store, row, _PHASES):
        times = {title: 1e3 * means[name] for name, title in _PHASES.items() if name in means}
        yield Bars("time per phase of a round (ms)", times, notes=("mean over all rounds except the first",))
    for graph in chart_graphs(store, {"clients": row}):
        yield replace(graph, title="communication graph", notes=(f"{graph.title}; color: {graph.scale.label}",))
    yield from chart_participation(store, {"": row})


def tabulate_latest(store: Store, run: RecordedRun, charts: Collection[str], *, has_estimate: bool) -> Table:
    """Return the latest values of the main metrics among `charts`, and the run's speed."""
    row = run.row
    privacy = run.get_summary_section("privacy")
    runs = RunSet.from_runs(store, [run])
    names = dict.fromkeys((runs.main_metric or "", *_HEADLINES, "dp_epsilon_mean"))
    wanted = [(row.run, name) for name in names if name in charts]
    latest = {name: value for (_, name), value in read_latest_metric_values(store, wanted).items()}
    recent = read_metric_curves(store, {(row.run, "round_s"): row.round - WINDOW})
    means = {name: float(values.mean()) for (_, name), (_, values) in recent.items()}
    notes = {name: note_training_examples(name, [run]).removeprefix(", ") for name in latest}
    notes["cohort_size"] = f"of {row.num_clients:,}"
    if has_estimate:
        half = find_second_half([row.round])
        latest["sampling_variance"] = read_late_variance(runs, run, half)
        notes["sampling_variance"] = describe_second_half([half])
        if not row.summary and not runs.find_doubts("sampling_variance"):
            notes["sampling_variance"] += ", provisional"
    for name in runs.list_update_error():
        rounds, values = runs.read_curves([name])[row.run, name]
        title = runs.get_title(name)
        latest[title] = float(values.mean())
        notes[title] = describe_update_error([len(rounds)])
    if runs.find_doubts("objective_tv"):
        notes["objective_tv"] = "unreliable"
    clauses = [f"mean {latest.pop('dp_epsilon_mean'):.3g}"] if "dp_epsilon_mean" in latest else []
    with suppress(KeyError, TypeError):
        clauses.append(f"for {privacy['unit']}, delta {privacy['delta']}")
        if privacy["not_covered"]:
            clauses.append(f"not covered: {', '.join(privacy['not_covered'])}")
    notes["dp_epsilon"] = "; ".join(clauses)
    cells = {}
    for name, value in latest.items():
        text = f"{value:,.0f}" if name in ("client_updates", "cohort_size") else choose_digits(value).format(value)
        cells[name] = CellText(f"{100 * value:.1f} %" if "accuracy" in name else text, note=notes.get(name, ""))
    missing = "consensus_distance" not in charts and run.get_summary_section("sampling_variance").get("missing")
    reasons = {"sampling_variance": missing, "dp_epsilon": privacy.get("withheld")}
    reasons["objective_tv"] = run.get_summary_section("objective_tv").get("missing")
    cells |= {name: CellText("none", note=str(reason)) for name, reason in reasons.items() if reason}
    if (seconds := means.get("round_s", 0)) > 0:
        remaining = timedelta(seconds=round(min(1e9, max(0, row.rounds - row.round) * seconds)))
        left = f", {remaining} left" if row.status == "running" else ""
        cells["speed"] = CellText(choose_digits(1 / seconds).format(1 / seconds), note=f"rounds/s{left}")
    titles = {name: runs.get_title(name) for name in latest if name.startswith(("test_", "sampling_variance"))}
    return Table(
        "", ("", ""), tuple((titles.get(name) or get_display_name(name), cell) for name, cell in cells.items())
    )


def read_late_variance(runs: RunSet, run: RecordedRun, half: tuple[int, int]) -> float:
    """Return a run's mean variance in these rounds, without reading the earlier ones from the database."""
    assert runs.store is not None
    key = run.row.run, PROBED_VARIANCE if run.row.run in runs.probed else "sampling_variance"
    curve = read_metric_curves(runs.store, {key: half[0] - 1}).get(key)
    return nan if curve is None else average_between(scale_by_server_rate(run.row, curve), *half)


def explain_ending(run: RecordedRun, trouble: Trouble | None) -> list[str]:
    """Say why a run did not complete, and which classes its model never predicts, as the terminal does."""
    summary = run.row.summary if isinstance(run.row.summary, Mapping) else {}
    notes = []
    if reason := summary.get("reason"):
        text = hide_passwords(str(reason))
        if not text.startswith(run.row.status):
            text = f"{run.row.status}: {text}"
        notes.append(text[0].upper() + text[1:])
    if run.row.status == "lost":
        notes.append(f"Lost: {LOST}.")
    if trouble is not None:
        notes.append(f"{trouble.word.capitalize()}: {trouble.reason}.")
    if missed := list_never_predicted(summary):
        notes.append(
            f"The model never predicts the {'class' if len(missed) == 1 else 'classes'} {name_classes(missed)}."
        )
    return notes
