"""Data for the dashboard's comparison page: downsampled curves, confidence bands over seeds, and paired differences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.analysis.confidence_bands import ConfidenceBand, align_curves_by_round, compute_confidence_band
from fedsim.analysis.paired_statistics import (
    CONFIDENCE_LEVEL,
    ConfidenceInterval,
    adjust_p_values_by_holm,
    compute_t_confidence_interval,
    paired_difference,
)
from fedsim.analysis.run_grouping import RunGroupingMetadata, SameScenarioRunGroup, group_runs_by_scenario
from fedsim.metrics.registry import get_metric_bounds
from fedsim.service.curve_downsampling import select_downsampled_indices
from fedsim.store.database import Store
from fedsim.store.queries import RunMetricKey, Series, finite_or_none, read_metric_curves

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

Vector = npt.NDArray[np.float64]


def build_comparison_data(
    store: Store, runs: Sequence[RunGroupingMetadata], metric: str, axis: Axis, points: int
) -> dict[str, Any]:
    """Return the data with which the dashboard compares runs on one metric: curves, confidence bands and a table.

    Runs that differ only in their seed form a group. The result holds:

    - one curve per run, reduced to at most `points` points, which include the last point;
    - one confidence band per group. Its x coordinates, such as elapsed times, are averages over the group's runs;
    - a table that compares each group's final values with those of the first group, paired by seed.

    Unsuccessful runs are left out of the bands and the table. Each band's key `not_counted` holds a note about them.
    """
    names = [metric, *AXES[axis]]
    series = read_metric_curves(store, {(description.run, name): -1 for description in runs for name in names})
    grouped = group_runs_by_scenario(runs)
    curves = [
        _build_run_metric_curve(description, group, series, metric, axis, points)
        for group in grouped
        for description in group.runs
        if (description.run, metric) in series
    ]
    bands = [_build_confidence_band(group, series, metric, axis, points) for group in grouped]
    return {
        "metric": metric,
        "x": axis,
        "level": CONFIDENCE_LEVEL,
        "runs": curves,
        "groups": bands,
        "table": _build_comparison_table(grouped, series, metric),
    }


def _build_run_metric_curve(
    description: RunGroupingMetadata,
    group: SameScenarioRunGroup,
    series: Mapping[RunMetricKey, Series],
    metric: str,
    axis: Axis,
    points: int,
) -> dict[str, Any]:
    rounds, values = series[description.run, metric]
    indices = select_downsampled_indices(values, points)
    x = _compute_x_axis_positions(series, description.run, axis, rounds[indices])
    curve = {"round": rounds[indices].tolist(), "x": to_json_list(x), "y": to_json_list(values[indices])}
    return {"id": description.run, "name": description.name, "seed": description.seed, "group": group.label, **curve}


def _build_confidence_band(
    group: SameScenarioRunGroup, series: Mapping[RunMetricKey, Series], metric: str, axis: Axis, points: int
) -> dict[str, Any]:
    runs = [run for run in group.run_id_by_seed.values() if (run, metric) in series]
    band: ConfidenceBand = compute_confidence_band(
        [series[run, metric] for run in runs], is_finished=bool(group.successful_run_ids)
    ).clip_to_range(*get_metric_bounds(metric))
    indices = select_downsampled_indices(band.mean, points)
    rounds = band.rounds[indices].astype(np.int64)
    x_by_seed = [
        (series[run, metric][0], _compute_x_axis_positions(series, run, axis, series[run, metric][0])) for run in runs
    ]
    x = _average_x_axis_over_seeds(x_by_seed, rounds) if axis != "round" else rounds.astype(np.float64)
    return {
        "label": group.label,
        "seeds": sorted(group.run_id_by_seed),
        "not_counted": group.excluded_runs_note,
        "runs": [description.run for description in group.runs],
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


def _build_comparison_table(
    grouped: Sequence[SameScenarioRunGroup], series: Mapping[RunMetricKey, Series], metric: str
) -> list[dict[str, Any]]:
    """Return the comparison table, with one row for each group of runs that differ only in their seed.

    A row summarizes the metric's final values, and their difference from the first group, paired by seed.
    """
    final_values = [
        {
            seed: _get_final_metric_value(series[run, metric])
            for seed, run in group.successful_run_ids.items()
            if (run, metric) in series
        }
        for group in grouped
    ]
    differences = []
    for values in final_values[1:]:
        seeds = sorted(values.keys() & final_values[0].keys())
        differences.append(paired_difference([values[s] for s in seeds], [final_values[0][s] for s in seeds]))
    adjusted = adjust_p_values_by_holm([difference.p_value for difference in differences])
    rows: list[dict[str, Any]] = []
    for index, (group, values) in enumerate(zip(grouped, final_values, strict=True)):
        row: dict[str, Any] = {
            "label": group.label,
            "value": _serialize_confidence_interval(compute_t_confidence_interval(list(values.values()))),
        }
        if index:
            difference = differences[index - 1]
            row["difference"] = {
                **_serialize_confidence_interval(difference),
                "p_value": finite_or_none(difference.p_value),
                "p_holm": finite_or_none(adjusted[index - 1]),
                "verdict": difference.sign_if_significant,
            }
        rows.append(row)
    return rows


def _get_final_metric_value(series: Series) -> float:
    return float(series[1][-1])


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
