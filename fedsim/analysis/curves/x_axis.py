"""Plot curves against another metric, such as bytes sent or simulated time, instead of rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedsim.analysis.bands import ConfidenceBand, Rounds, Vector, compute_band
from fedsim.analysis.figures import Panel
from fedsim.metrics.registry import get_metric_or_placeholder

Measured = tuple[Rounds, Vector]
UP = "bytes_up"
SENT = ("bytes_exchanged", UP)
"""The metrics for client traffic, by priority. In gossip, models go to neighbors and only reports are uploaded."""
TIME, UPDATES = "virtual_s", "client_updates"
ALIKE = 1.01
"""If total bytes differ by at most this factor, a plot against bytes would only repeat the plot against rounds."""


def replace_x_axis(curve: ConfidenceBand, metric: str, measured: Sequence[Measured]) -> ConfidenceBand:
    """Replace a curve's rounds by the values of `metric` in these rounds, averaged over the seeds in `measured`."""
    ways = [accumulate_x_values(metric, one) for one in measured]
    if not ways:
        return compute_band([])
    places = np.mean([np.interp(curve.rounds, rounds, values) for rounds, values in ways], axis=0)
    return replace(curve, rounds=places)


def find_source(axis: str) -> str:
    """Return the stored metric from which an x axis is computed. Client updates are computed from `cohort_size`."""
    return "cohort_size" if axis == UPDATES else axis


def accumulate_x_values(metric: str, found: Measured) -> Measured:
    """Convert a stored series to x values for the axis `metric`. Per-round amounts become totals that start at 0."""
    (rounds, values), about = found, get_metric_or_placeholder(metric)
    if about.adds_up or metric == UPDATES:
        values = np.cumsum(np.nan_to_num(values))
    if rounds[0] > 0 and (about.unit in ("bytes", "s") or metric == UPDATES):
        rounds, values = np.concatenate([[0], rounds]), np.concatenate([[0.0], values])
    return rounds, values


def plot_against_bytes(panel: Panel, sent: Mapping[str, Sequence[Measured]]) -> Panel | None:
    """Return the panel plotted against cumulative bytes sent, or None if all curves sent about the same amount.

    `sent` maps each label to one series of bytes per round for each seed.
    """
    curves = {label: replace_x_axis(curve, UP, sent[label]) for label, curve in panel.curves.items()}
    last = [float(curve.rounds[-1]) if len(curve.rounds) else 0.0 for curve in curves.values()]
    if len(last) < 2 or min(last) <= 0 or max(last) <= ALIKE * min(last):
        return None
    return replace(panel, title=f"{panel.title} over bytes", curves=curves, over=UP)
