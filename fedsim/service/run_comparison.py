"""Data for the dashboard's comparison page: downsampled curves, confidence bands over seeds, and paired differences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.analysis.publish import FORMATS
from fedsim.analysis.render.dashboard import render_json
from fedsim.analysis.results.confidence_bands import align_curves_by_round, choose_band
from fedsim.analysis.results.digits import Digits, choose_digits
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.main_table import TableOptions, build_table
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, ConfidenceInterval, Paired
from fedsim.analysis.results.run_set import METHOD, RunSet, is_fraction, list_axes, shorten_key
from fedsim.analysis.views.main_table import tabulate
from fedsim.analysis.views.tuning import list_preparations
from fedsim.service.curve_downsampling import select_downsampled_indices
from fedsim.service.run_index import IDS_PER_QUERY
from fedsim.store.database import Store
from fedsim.store.queries import RunMetricKey, Series, finite_or_none

Axis = Literal["round", "virtual", "updates", "bytes", "up", "wall"]
AXES: dict[str, tuple[str, ...]] = {
    "round": (),
    "virtual": ("virtual_s",),
    "updates": ("cohort_size",),
    "bytes": ("bytes_down", "bytes_up", "bytes_exchanged"),
    "up": ("bytes_up",),
    "wall": ("round_s",),
}
"""The metrics behind each x axis: simulated time, and the totals of client updates, bytes and training time."""

MAX_SETTING_COLUMNS = 4

Vector = npt.NDArray[np.float64]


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
    rows = {row.run: row for row in store.runs(ids)}
    run_set = RunSet(store, [rows[run] for run in ids if run in rows])
    results = Results.from_repeats(run_set)
    spent = run_set.read_curves(AXES[axis])
    curves = [
        {"id": run.row.run, "name": run.row.name, "seed": run.seed, "group": label}
        | _downsample_curve(run.row.run, curve, spent, axis, points)
        for label, runs in results.groups.items()
        for run in runs
        if (curve := results.read_drawn_curve(run, metric))
    ]
    if band == "auto":
        band = choose_band(min((len(runs) for runs in results.drawn.values() if len(runs) > 1), default=1))
    bands = [
        build_band(results, label, metric, axis, points, band) | {"title": method.name, "style": method.style}
        for label, method in results.methods.items()
    ]
    averaged, percent = results.describe_averaging(metric), _is_shown_in_percent(run_set, metric)
    table = _build_comparison_table(results.compare(metric, "mean" if averaged else "final")) if rows else []
    if averaged and not results.is_tested(metric):
        table = [{"label": row["label"], "value": row["value"]} for row in table]
    estimate = {"title": results.get_title(metric), "curves": averaged, "table": results.describe_mean(metric)}
    return {
        "metric": metric,
        "x": axis,
        "level": CONFIDENCE_LEVEL,
        "band": band,
        "percent": percent,
        "runs": curves,
        "groups": bands,
        "table": table,
        "text": [_format_row(row, metric, percent) for row in table],
        **({"averaged": estimate} if averaged else {}),
    }


def _format_row(row: Mapping[str, Any], metric: str, percent: bool) -> dict[str, str]:
    """Write a row's intervals as "mean [low, high]", with the digits of every other table."""
    texts = {}
    for key in ("value", "difference"):
        interval = row.get(key, {})
        numbers = [
            interval[name] * (100 if percent else 1)
            for name in ("mean", "low", "high")
            if interval.get(name) is not None
        ]
        if not numbers:
            continue
        size = numbers[0] if key == "value" else max(map(abs, numbers))
        digits = Digits.choose(size, 100) if percent else choose_digits(size, metric)
        mean, *ends = map(digits.format, numbers)
        texts[key] = f"{mean} [{', '.join(ends)}]" if ends else mean
        if key == "difference" and ends and interval["p_value"] is None:
            texts[key] = f"{mean} (no spread)"
    return texts


def _is_shown_in_percent(runs: RunSet, metric: str) -> bool:
    curves = [values for (_, name), (_, values) in runs.read_curves([metric]).items() if name == metric]
    return is_fraction(metric, (float(np.abs(values).max()) for values in curves))


def build_main_table(store: Store, ids: Sequence[str], metric: str, spread: str, *, rank: bool) -> dict[str, Any]:
    """Return the table that `fedsim table` makes of these runs. The first run's method is the baseline."""
    runs = RunSet(store, store.runs(ids))
    if not runs.has_metric(metric):
        exports = dict.fromkeys(("latex", "markdown", "csv"), "")
        return {"row_titles": [], "header": [], "rows": [], "notes": ["These runs have no such values yet."], **exports}
    first = next(run for run in runs.runs if run.row.run == ids[0])
    percent = _is_shown_in_percent(runs, metric)
    options = TableOptions(metrics=[metric], spread=spread, percent=percent, rank=rank, baseline=first.name_method())
    main = build_table(runs, options)
    view = tabulate(main)
    table = render_json(view) | {name: FORMATS[name](main) for name in ("latex", "markdown", "csv")}
    table |= {"column_keys": main.column_keys, "tuning": None}
    if (choices := view.appendix) is not None:
        rows = zip(choices.rows, list_preparations(main.settings).values(), strict=True)
        tuning: dict[str, Any] = {"title": choices.title, "header": choices.header}
        tuning["methods"] = [{"cells": cells, "trials": one.trials} for cells, one in rows]
        table["tuning"] = tuning
        # Trials have a database of their own, unless the scenario names one for all runs.
        trials = [run for method in tuning["methods"] for trial in method["trials"] for run in trial["runs"]]
        tuning["stored"] = [row.run for row in store.runs(trials[:IDS_PER_QUERY])]
        tuned = (run for run in runs.runs if run.entry and run.entry.preparation and run.entry.preparation.trials)
        folders = sorted({str(Path(run.row.folder).parent / "tuning") for run in tuned})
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


def _downsample_curve(
    run: str, curve: Series, spent: Mapping[RunMetricKey, Series], axis: Axis, points: int
) -> dict[str, Any]:
    rounds, values = curve
    indices = select_downsampled_indices(values, points)
    x = _compute_x_axis_positions(spent, run, axis, rounds[indices])
    return {"round": rounds[indices].tolist(), "x": to_json_list(x), "y": to_json_list(values[indices])}


def build_band(results: Results, label: str, metric: str, axis: Axis, points: int, kind: str) -> dict[str, Any]:
    """Return a group's mean curve and its band as JSON data."""
    band = results.compute_band(metric, label, kind)
    indices = select_downsampled_indices(band.mean, points)
    rounds = band.rounds[indices].astype(np.int64)
    spent = results.runs.read_curves(AXES[axis])
    x_by_seed = [
        (evaluated, _compute_x_axis_positions(spent, results.drawn[label][seed].row.run, axis, evaluated))
        for seed, (evaluated, _) in results.read_curves(metric, label, drawn=True).items()
    ]
    x = _average_x_axis_over_seeds(x_by_seed, rounds) if axis != "round" else rounds.astype(np.float64)
    return {
        "label": label,
        "seeds": [*results.drawn[label]],
        "not_counted": results.describe_excluded(label),
        "runs": [run.row.run for run in results.groups[label]],
        "round": rounds.tolist(),
        "x": to_json_list(x),
        "mean": to_json_list(band.mean[indices]),
        "low": to_json_list(band.low[indices]),
        "high": to_json_list(band.high[indices]),
        "count": band.count[indices].tolist(),
    }


def _average_x_axis_over_seeds(
    x_by_seed: Sequence[tuple[npt.NDArray[np.int64], Vector]], rounds: npt.NDArray[np.int64]
) -> Vector:
    all_rounds, x = align_curves_by_round(x_by_seed)
    at = x[:, np.searchsorted(all_rounds, rounds)]
    is_finite = np.isfinite(at)
    mean: Vector = np.where(is_finite, at, 0.0).sum(axis=0) / np.maximum(is_finite.sum(axis=0), 1)
    return mean


def _compute_x_axis_positions(
    series: Mapping[RunMetricKey, Series], run: str, axis: Axis, rounds: npt.NDArray[np.int64]
) -> Vector:
    """Return the position of each given round on a plot's x axis, such as the elapsed time.

    The positions are NaN if the run lacks the metrics for that axis.
    """
    if axis == "round":
        return rounds.astype(np.float64)
    measurements = [series[run, name] for name in AXES[axis] if (run, name) in series]
    if not measurements:
        return np.full(len(rounds), np.nan)
    all_rounds, values = align_curves_by_round(
        measurements if axis == "virtual" else [(at, np.nancumsum(spent)) for at, spent in measurements]
    )
    # Prepend 0 for the rounds before the first measurement.
    so_far = np.concatenate([[0.0], np.nansum(values, axis=0)])
    at: Vector = so_far[np.searchsorted(all_rounds, rounds, side="right")]
    return at


def _build_comparison_table(paired: Paired) -> list[dict[str, Any]]:
    rows = []
    for label, interval in paired.intervals.items():
        row: dict[str, Any] = {"label": label, "value": _serialize_confidence_interval(interval)}
        if difference := paired.differences.get(label):
            row["difference"] = {
                **_serialize_confidence_interval(difference),
                "p_value": finite_or_none(difference.p_value),
                "p_holm": finite_or_none(paired.p_holm[label]),
                "verdict": difference.sign_if_significant,
            }
        rows.append(row)
    return rows


def _serialize_confidence_interval(interval: ConfidenceInterval) -> dict[str, Any]:
    return {
        "mean": finite_or_none(interval.mean),
        "low": finite_or_none(interval.low),
        "high": finite_or_none(interval.high),
        "count": interval.count,
    }


def to_json_list(values: Vector) -> list[float | None]:
    """Convert values to a list for JSON, with None for non-finite values."""
    return [finite_or_none(value) for value in values.tolist()]
