"""Data for the dashboard's comparison page: downsampled curves, bands over seeds, and paired differences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.analysis.bands import ConfidenceBand, align_series, compute_band
from fedsim.analysis.grouping import RunDescription, RunGroup, group_by_scenario
from fedsim.analysis.paired import LEVEL, ConfidenceInterval, adjust_by_holm, paired_difference, t_interval
from fedsim.metrics.registry import get_metric_bounds
from fedsim.service.thinning import select_point_indices
from fedsim.store.database import Store
from fedsim.store.queries import Pair, Series, finite_or_none, read_series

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


def build_overlay(store: Store, runs: Sequence[RunDescription], metric: str, axis: Axis, points: int) -> dict[str, Any]:
    """Return the curves of one metric for several runs, with bands and a table of differences.

    Every curve has at most `points` points, including the last one. A band's `x` is the mean over its seeds in the same
    round. The table compares each group's final values with those of the first group, paired by seed. Unsuccessful runs
    are excluded from the bands and the table, and are counted in `not_counted`.
    """
    asked = [metric, *AXES[axis]]
    parts = read_series(store, {(about.run, name): -1 for about in runs for name in asked})
    grouped = group_by_scenario(runs)
    curves = [
        _build_curve(about, group, parts, metric, axis, points)
        for group in grouped
        for about in group.runs
        if (about.run, metric) in parts
    ]
    bands = [_build_group_band(group, parts, metric, axis, points) for group in grouped]
    return {
        "metric": metric,
        "x": axis,
        "level": LEVEL,
        "runs": curves,
        "groups": bands,
        "table": _build_table(grouped, parts, metric),
    }


def _build_curve(
    about: RunDescription, group: RunGroup, parts: Mapping[Pair, Series], metric: str, axis: Axis, points: int
) -> dict[str, Any]:
    rounds, measured = parts[about.run, metric]
    places = select_point_indices(measured, points)
    x = _compute_x_values(parts, about.run, axis, rounds[places])
    curve = {"round": rounds[places].tolist(), "x": to_json_list(x), "y": to_json_list(measured[places])}
    return {"id": about.run, "name": about.name, "seed": about.seed, "group": group.label, **curve}


def _build_group_band(
    group: RunGroup, parts: Mapping[Pair, Series], metric: str, axis: Axis, points: int
) -> dict[str, Any]:
    there = [run for run in group.by_seed.values() if (run, metric) in parts]
    found: ConfidenceBand = compute_band(
        [parts[run, metric] for run in there], ended=bool(group.results)
    ).clip_to_range(*get_metric_bounds(metric))
    places = select_point_indices(found.mean, points)
    rounds = found.rounds[places].astype(np.int64)
    everyone = [(parts[run, metric][0], _compute_x_values(parts, run, axis, parts[run, metric][0])) for run in there]
    x = _mean_x(everyone, rounds) if axis != "round" else rounds.astype(np.float64)
    return {
        "label": group.label,
        "seeds": sorted(group.by_seed),
        "not_counted": group.not_counted,
        "runs": [about.run for about in group.runs],
        "round": rounds.tolist(),
        "x": to_json_list(x),
        "mean": to_json_list(found.mean[places]),
        "low": to_json_list(found.low[places]),
        "high": to_json_list(found.high[places]),
        "count": found.count[places].tolist(),
    }


def _mean_x(everyone: Sequence[tuple[npt.NDArray[np.int64], Vector]], rounds: npt.NDArray[np.int64]) -> Vector:
    every, x = align_series(everyone)
    at = x[:, np.searchsorted(every, rounds)]
    there = np.isfinite(at)
    mean: Vector = np.where(there, at, 0.0).sum(axis=0) / np.maximum(there.sum(axis=0), 1)
    return mean


def _compute_x_values(parts: Mapping[Pair, Series], run: str, axis: Axis, rounds: npt.NDArray[np.int64]) -> Vector:
    """Return the x value of each of a run's `rounds` on `axis`, or NaN if the run lacks the metrics for that axis."""
    if axis == "round":
        return rounds.astype(np.float64)
    found = [parts[run, name] for name in AXES[axis] if (run, name) in parts]
    if not found:
        return np.full(len(rounds), np.nan)
    every, values = align_series(found if axis == "virtual" else [(at, np.nancumsum(spent)) for at, spent in found])
    # Prepend 0 for the rounds before the first measurement.
    so_far = np.concatenate([[0.0], np.nansum(values, axis=0)])
    at: Vector = so_far[np.searchsorted(every, rounds, side="right")]
    return at


def _build_table(grouped: Sequence[RunGroup], parts: Mapping[Pair, Series], metric: str) -> list[dict[str, Any]]:
    """Return a row for each group: its last values over seeds, and the paired difference to the first group."""
    lasts = [
        {seed: _get_last_value(parts[run, metric]) for seed, run in group.results.items() if (run, metric) in parts}
        for group in grouped
    ]
    differences = []
    for values in lasts[1:]:
        seeds = sorted(values.keys() & lasts[0].keys())
        differences.append(paired_difference([values[s] for s in seeds], [lasts[0][s] for s in seeds]))
    adjusted = adjust_by_holm([found.p_value for found in differences])
    rows: list[dict[str, Any]] = []
    for place, (group, values) in enumerate(zip(grouped, lasts, strict=True)):
        row: dict[str, Any] = {"label": group.label, "value": _serialize_interval(t_interval(list(values.values())))}
        if place:
            found = differences[place - 1]
            row["difference"] = {
                **_serialize_interval(found),
                "p_value": finite_or_none(found.p_value),
                "p_holm": finite_or_none(adjusted[place - 1]),
                "verdict": found.verdict,
            }
        rows.append(row)
    return rows


def _get_last_value(found: Series) -> float:
    return float(found[1][-1])


def _serialize_interval(found: ConfidenceInterval) -> dict[str, Any]:
    return {
        "mean": finite_or_none(found.mean),
        "low": finite_or_none(found.low),
        "high": finite_or_none(found.high),
        "count": found.count,
    }


def to_json_list(values: Vector) -> list[float | None]:
    """Convert values to a list for JSON, with None for non-finite values."""
    return [finite_or_none(value) for value in values.tolist()]
