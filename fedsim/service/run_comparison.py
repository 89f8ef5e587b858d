"""Data for the dashboard's comparison page: downsampled curves, confidence bands over seeds, and paired differences."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from shlex import quote
from typing import Any, Literal

import numpy as np

from fedsim.analysis.publish import FORMATS
from fedsim.analysis.render.dashboard import downsample_metric_curve, render_curve, render_json, to_json_list
from fedsim.analysis.results.confidence_bands import choose_band
from fedsim.analysis.results.decisions import INTERVALS, Decision, Paired
from fedsim.analysis.results.grouped import Results, find_last
from fedsim.analysis.results.main_table import TableOptions, build_table
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, ConfidenceInterval
from fedsim.analysis.results.run_set import METHOD, RecordedRun, RunSet, is_fraction, list_axes, shorten_key
from fedsim.analysis.results.x_axis import locate_rounds
from fedsim.analysis.views.cells import format_interval
from fedsim.analysis.views.comparison import plot_metric
from fedsim.analysis.views.dashboard import AXES
from fedsim.analysis.views.main_table import tabulate
from fedsim.analysis.views.table import Table, build_final_values_caption, build_paired_table
from fedsim.analysis.views.tuning import build_choices_table, list_preparations
from fedsim.metrics.doubts import get_probed_rule
from fedsim.metrics.metric import Reduction
from fedsim.service.run_index import IDS_PER_QUERY
from fedsim.service.trials import Trials
from fedsim.store.database import Store
from fedsim.store.folder_scope import locate_shown_folder
from fedsim.store.queries import finite_or_none

Axis = Literal["round", "virtual", "updates", "bytes", "up", "wall"]
MAX_SETTING_COLUMNS = 4
_PAIRING = (
    f"Mean over seeds with 95% confidence interval. The differences are paired by seed, and have {INTERVALS} "
    "(Bonferroni's correction), which decide. p is from the paired t-test, and Holm's method adjusts it."
)


def read_results(store: Store, ids: Sequence[str]) -> Results:
    """Group runs that differ only in the seed, in the order of `ids`."""
    runs = RunSet(store, sorted(store.runs(ids), key=lambda row: ids.index(row.run)))
    return replace(Results.from_repeats(runs), last=find_last(runs.runs))


def resolve_band(results: Results, band: str) -> str:
    """Replace `auto` by the default of figures."""
    seeds = min((len(runs) for runs in results.drawn.values() if len(runs) > 1), default=1)
    return choose_band(seeds) if band == "auto" else band


def build_comparison_data(
    store: Store, ids: Sequence[str], metric: str, axis: Axis, points: int, band: str = "ci"
) -> dict[str, Any]:
    """Return the data with which the dashboard compares runs on one metric: curves, confidence bands and a table.

    Runs that differ only in their seed form a group. The result holds:

    - one curve per run, reduced to at most `points` points, which include the last point;
    - one confidence band per group. Its x coordinates, such as elapsed times, are averages over the group's runs;
    - a table that compares each group's final values with those of the first group, paired by seed.

    Unsuccessful runs are left out of the bands and the table. Each band's key `not_counted` holds a note about them.
    `band` is `ci`, `sd`, `range`, `none`, or `auto` for the default of figures.
    """
    results = read_results(store, ids)
    run_set = results.runs
    band = resolve_band(results, band)
    chart = plot_metric(results, metric, {label: results.compute_band(metric, label, band) for label in results.groups})

    def locate(seeds: Iterable[RecordedRun], curve: dict[str, Any]) -> dict[str, Any]:
        x = locate_rounds(run_set, seeds, AXES[axis][1], np.array(curve["round"]))
        return {"round": curve["round"], "x": to_json_list(x)} | curve

    curves = []
    bands = []
    for label, method in results.methods.items():
        for run in results.groups[label]:
            if series := results.read_drawn_curve(run, metric):
                rounds, values = downsample_metric_curve(series, points).values()
                about = {"id": run.row.run, "name": run.row.name, "seed": run.seed, "group": label}
                curves.append(about | locate([run], {"round": rounds, "y": values}))
        about = {"label": label, "seeds": [*results.drawn[label]], "not_counted": results.describe_excluded(label)}
        about["runs"] = [run.row.run for run in results.groups[label]]
        mean = locate(results.drawn[label].values(), render_curve(chart.curves[label], points))
        bands.append(about | mean | {"title": method.name, "style": method.style})
    averaged = results.describe_averaging(metric)
    percent = is_shown_in_percent(run_set, metric)
    paired = Paired({}, "")
    decisions = {}
    if results.groups:
        how: Reduction | None = None if averaged else "final"
        if run_set.define(metric).over_rounds != "final":
            results = replace(results, last=1)
        paired = results.compare(metric, how)
        # An estimate of the update's bias or variance that is not ranked gets no differences.
        if results.is_tested(metric) or not (averaged or get_probed_rule(metric)):
            decisions = paired.decisions | _keep_baselines_setting(results).compare(metric, how).decisions
    table = []
    texts = []
    declaration = results.runs.catalog.define(metric)
    for label, value in paired.intervals.items():
        intervals = {"value": value}
        row: dict[str, Any] = {"label": label, "value": _serialize(value)}
        if decision := decisions.get(label):
            intervals["difference"] = paired.differences[label]
            row["difference"] = _serialize(paired.differences[label], p_holm=paired.p_holm[label])
            row["difference"]["verdict"] = decision.interval.sign_if_significant if decision.is_decided else ""
            row["decision"] = serialize_decision(decision)
        table.append(row)
        texts.append({key: format_interval(own, declaration, percent) for key, own in intervals.items() if own.count})
    estimate = {"title": results.get_title(metric), "curves": averaged, "table": results.describe_mean(metric)}
    return {
        "metric": metric,
        "x": axis,
        "columns": {"x": AXES[axis][0], "y": results.get_curve_title(metric) if averaged else metric},
        "level": CONFIDENCE_LEVEL,
        "last": results.last,
        "band": band,
        "percent": percent,
        "runs": curves,
        "groups": bands,
        "table": table,
        "text": texts,
        "differences": render_json(_tabulate_differences(results, metric, paired, decisions, percent)),
        **({"notes": chart.notes} if chart.notes else {}),
        **({"averaged": estimate} if averaged else {}),
    }


def _tabulate_differences(
    results: Results, metric: str, paired: Paired, decisions: Mapping[str, Decision], percent: bool
) -> Table:
    """Return the table of paired differences, with each mean's interval and each decision."""
    subject = f"Final {results.get_title(metric)}"
    if percent:
        subject += " (%)"
    if results.describe_averaging(metric):
        subject = f"{results.get_title(metric).capitalize()}, {results.describe_mean(metric)}"
    elif results.last > 1:
        subject += f", {build_final_values_caption(results.last, results.count_averaged(metric))}"
    shown = ["seeds"]
    if decisions:
        shown += ["difference", "pairs", "p", "p (Holm)"]
    plain = build_paired_table(_PAIRING, paired, results.titles, shown)
    rows = []
    for (name, _, *cells), (label, mean) in zip(plain.rows, paired.intervals.items(), strict=True):
        verdict = ""
        if decision := decisions.get(label):
            cells[shown.index("difference")] = format_interval(decision.shown_interval, metric, percent)
            verdict = decision.outcome
            if decision.obstacles:
                verdict += f" ({', '.join(decision.obstacles)})"
        rows.append((name, format_interval(mean, metric, percent), *cells, verdict))
    return Table(_PAIRING, ("Method", subject, *plain.header[2:], ""), tuple(rows))


def _keep_baselines_setting(results: Results) -> Results:
    """A study decides within each setting, whatever else has been selected beside it."""
    places = {}
    for label, (run, *_) in results.groups.items():
        if run.entry and run.entry.is_current:
            places[label] = (Path(run.row.folder).parent, run.entry.setting)
    own = places.get(next(iter(results.groups)))
    if own is None:
        return results
    groups = {label: runs for label, runs in results.groups.items() if places.get(label) == own}
    return replace(results, groups=groups, described={label: results.methods[label] for label in groups})


def _serialize(interval: ConfidenceInterval, **more: float) -> dict[str, Any]:
    return {name: finite_or_none(value) for name, value in (asdict(interval) | more).items()}


def serialize_decision(decision: Decision) -> dict[str, Any]:
    """Return a decision with null for the numbers that are not finite."""
    fields = decision.as_json()
    return fields | {name: finite_or_none(fields[name]) for name in ("mean", "low", "high")}


def is_shown_in_percent(runs: RunSet, metric: str) -> bool:
    """Return whether a metric is a fraction in all runs."""
    curves = [values for (_, name), (_, values) in runs.read_curves([metric]).items() if name == metric]
    return is_fraction(runs, metric, (float(np.abs(values).max()) for values in curves))


def build_main_table(
    store: Store,
    ids: Sequence[str],
    metrics: Sequence[str],
    spread: str,
    trials: Trials,
    *,
    rank: bool,
    are_trials: bool = False,
) -> dict[str, Any]:
    """Return the table that `fedsim table` makes of these runs. The first run's method is the baseline."""
    runs = RunSet(store, store.runs(ids))
    metrics = [*filter(runs.has_metric, dict.fromkeys(metrics))]
    if not metrics:
        exports = dict.fromkeys(("latex", "markdown", "csv"), "")
        return {"row_titles": [], "header": [], "rows": [], "notes": ["These runs have no such values yet."], **exports}
    first = next(run for run in runs.runs if run.row.run == ids[0])
    percent = any(is_shown_in_percent(runs, metric) for metric in metrics)
    options = TableOptions(metrics=metrics, spread=spread, percent=percent, rank=rank, baseline=first.name_method())
    main = build_table(runs, replace(options, follows_study=True, marks_exploding=False, are_trials=are_trials))
    view = tabulate(main)
    table = render_json(view) | {name: FORMATS[name](main) for name in ("latex", "markdown", "csv")}
    table |= {"column_keys": main.column_keys, "tuning": None}
    if (choices := build_choices_table(main.settings, with_verdicts=True)) is not None:
        rows = zip(choices.rows, list_preparations(main.settings).values(), strict=True)
        tuning: dict[str, Any] = {"title": choices.title, "header": choices.header}
        tuning["methods"] = [{"cells": cells, "trials": one.trials} for cells, one in rows]
        table["tuning"] = tuning
        # Trials have a database of their own, unless the scenario names one for all runs.
        tuning["stored"] = []
        for method in tuning["methods"]:
            tried = [run for trial in method["trials"] for run in trial["runs"]][:IDS_PER_QUERY]
            found = store.runs(tried) or (trials.find_store(tried) or store).runs(tried)
            tuning["stored"] += [row.run for row in found]
        tuned = (run for run in runs.runs if run.entry and run.entry.preparation and run.entry.preparation.trials)
        folders = sorted({str(Path(locate_shown_folder(store, run.row)).parent / "tuning") for run in tuned})
        tuning["commands"] = [f"fedsim serve --store {quote(folder)}" for folder in folders if not tuning["stored"]]
    return table


def list_differing_settings(store: Store, ids: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return by run id the method's name, and the values of a few settings in which runs of one method differ."""
    runs = RunSet(store, store.runs(ids))
    axes = [axis for axis in list_axes(runs.runs) if len(runs.group([axis])) > 1]
    keys = [key for key in (*axes, *runs.find_separating_keys([METHOD, *axes])) if key != "run_name"]
    keys = keys[:MAX_SETTING_COLUMNS]
    short = [shorten_key(key) for key in keys]
    titles = [title if short.count(title) == 1 else key for key, title in zip(keys, short, strict=True)]
    return {
        run.row.run: {
            "method": run.name_method(),
            "settings": [
                {"key": key, "title": title, "value": run.get_value(key)}
                for key, title in zip(keys, titles, strict=True)
            ],
        }
        for run in runs.runs
    }
