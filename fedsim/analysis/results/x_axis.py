"""Plot curves against another metric, such as bytes sent or simulated time, instead of rounds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from fedsim.analysis.results.confidence_bands import Rounds, Vector
from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.metrics.doubts import LATER_EVENTS

BYTES_UP = "bytes_up"
TRAFFIC_METRICS = ("bytes_exchanged", BYTES_UP)
"""The metrics for the bytes that clients send. The first that a run reports is used; gossip runs report both."""
TIME_AXIS = "virtual_s"
UPDATES_AXIS = "client_updates"


def get_metric_for_axis(axis: str) -> str:
    """Return the recorded metric from which an x axis is computed, such as `cohort_size` for `client_updates`."""
    return "cohort_size" if axis == UPDATES_AXIS else axis


BUDGET_METRICS = (get_metric_for_axis(TIME_AXIS), get_metric_for_axis(UPDATES_AXIS))
"""The stored metrics from which simulated time and the number of client updates are computed."""


def measure_spending(runs: RunSet, run: RecordedRun, axes: Sequence[str], rounds: Rounds | Vector) -> Vector | None:
    """Return the sum of what a run had spent on these axes by each round, or None if it reports none of them.

    The axis `bytes` stands for all traffic: between clients in gossip, and otherwise in both directions.
    Amounts per round, such as bytes, become running totals.
    """
    if "round" in axes:
        return rounds.astype(np.float64)
    if "bytes" in axes:
        exchanged = measure_spending(runs, run, ["bytes_exchanged"], rounds)
        return measure_spending(runs, run, [BYTES_UP, "bytes_down"], rounds) if exchanged is None else exchanged
    stored = runs.read_curves(map(get_metric_for_axis, axes))
    totals = []
    for axis in axes:
        if curve := stored.get((run.row.run, get_metric_for_axis(axis))):
            at, spent = curve
            metric = runs.catalog.define(axis)
            if metric.is_summable_over_rounds or axis == UPDATES_AXIS:
                spent = np.cumsum(np.nan_to_num(spent))
            if at[0] > 0 and (metric.unit in ("bytes", "s") or axis == UPDATES_AXIS):
                at = np.insert(at, 0, 0)
                spent = np.insert(spent, 0, 0)
            totals.append(np.interp(rounds, at, spent))
    return np.sum(totals, axis=0) if totals else None


def read_cost(runs: RunSet, run: RecordedRun, axis: str, round: int) -> float:
    """Return what a run had spent on an axis by a round, or NaN if that is unknown."""
    if axis == TIME_AXIS and run.doubts.get(TIME_AXIS) == LATER_EVENTS:
        return float("nan")
    return float(locate_rounds(runs, [run], [axis], np.array([round]))[0])


def list_time_caveats(runs: RunSet, axis: str) -> tuple[str, ...]:
    """Return why an axis is unreliable, if it is a simulated time that is marked."""
    reasons = runs.find_doubts(axis).values() if axis == TIME_AXIS else ()
    return tuple(f"the simulated time is unreliable: {reason}" for reason in dict.fromkeys(reasons))


def locate_rounds(runs: RunSet, seeds: Iterable[RecordedRun], axes: Sequence[str], rounds: Rounds | Vector) -> Vector:
    """Return where rounds lie on an x axis: the mean of `measure_spending` over the seeds that have it, or else NaN."""
    spent = [own for run in seeds if (own := measure_spending(runs, run, axes, rounds)) is not None]
    return np.mean(spent, axis=0) if spent else np.full(len(rounds), np.nan)
