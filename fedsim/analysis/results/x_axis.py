"""Plot curves against another metric, such as bytes sent or simulated time, instead of rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, Rounds, Vector, compute_confidence_band
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.metrics.registry import get_metric_or_placeholder

MetricSeries = tuple[Rounds, Vector]
BYTES_UP = "bytes_up"
TRAFFIC_METRICS = ("bytes_exchanged", BYTES_UP)
"""The metrics for the bytes that clients send. The first that a run reports is used; gossip runs report both."""
TIME_AXIS, UPDATES_AXIS = "virtual_s", "client_updates"
SIMILAR_BYTES_RATIO = 1.01
"""If total bytes differ by at most this factor, a plot against bytes would only repeat the plot against rounds."""


def replace_rounds_axis_with_metric(
    curve: ConfidenceBand, metric: str, measured: Sequence[MetricSeries]
) -> ConfidenceBand:
    """Change a curve's x values from rounds to another metric, such as bytes sent, averaged over the seeds."""
    x_series = [convert_metric_to_x_coordinates(metric, series) for series in measured]
    if not x_series:
        return compute_confidence_band([])
    x_values = np.mean([np.interp(curve.rounds, rounds, values) for rounds, values in x_series], axis=0)
    return replace(curve, rounds=x_values)


def get_metric_for_axis(axis: str) -> str:
    """Return the recorded metric from which an x axis is computed, such as `cohort_size` for `client_updates`."""
    return "cohort_size" if axis == UPDATES_AXIS else axis


def convert_metric_to_x_coordinates(metric: str, series: MetricSeries) -> MetricSeries:
    """Return the x coordinates for plotting against a recorded metric, such as time or bytes sent, instead of rounds.

    Per-round amounts, such as bytes, become running totals.
    """
    (rounds, values), definition = series, get_metric_or_placeholder(metric)
    if definition.is_summable_over_rounds or metric == UPDATES_AXIS:
        values = np.cumsum(np.nan_to_num(values))
    if rounds[0] > 0 and (definition.unit in ("bytes", "s") or metric == UPDATES_AXIS):
        rounds, values = np.concatenate([[0], rounds]), np.concatenate([[0.0], values])
    return rounds, values


def plot_against_bytes_sent(panel: MetricSubplot, sent: Mapping[str, Sequence[MetricSeries]]) -> MetricSubplot | None:
    """Return a copy of a plot with total bytes sent on the x axis, or None if all strategies sent about as much.

    `sent` holds the bytes sent in each round, by strategy label and then for each seed.
    """
    curves = {
        label: replace_rounds_axis_with_metric(curve, BYTES_UP, sent[label]) for label, curve in panel.curves.items()
    }
    last = [float(curve.rounds[-1]) if len(curve.rounds) else 0.0 for curve in curves.values()]
    if len(last) < 2 or min(last) <= 0 or max(last) <= SIMILAR_BYTES_RATIO * min(last):
        return None
    return replace(panel, title=f"{panel.title} over bytes", curves=curves, x_axis=BYTES_UP)
