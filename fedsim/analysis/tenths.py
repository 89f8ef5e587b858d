"""Tables and plots of the metrics by tenth of p_i, from the runs' final evaluations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.analysis.views.table import TextTable
from fedsim.metrics.registry import get_metric_bounds, get_metric_or_placeholder
from fedsim.metrics.tenths import AXIS, TENTHS, collect_tenths

Summaries = Mapping[str, Iterable[Mapping[str, Any]]]
"""The summaries of the runs of each label, one per seed."""


def _collect(runs: Summaries) -> dict[str, dict[str, list[list[float]]]]:
    metrics: dict[str, dict[str, list[list[float]]]] = {}
    for label, summaries in runs.items():
        for summary in summaries:
            for name, values in collect_tenths(summary.get("final") or {}).items():
                metrics.setdefault(name, {}).setdefault(label, []).append(values)
    return metrics


def build_tenth_plots(runs: Summaries, kind: str = "ci") -> list[MetricSubplot]:
    """Return one plot per metric, with a curve for each label."""
    plots = []
    for name, by_label in _collect(runs).items():
        bands: dict[str, ConfidenceBand] = {}
        for label, seeds in by_label.items():
            band = compute_confidence_band(
                [(np.arange(1, TENTHS + 1), np.array(values)) for values in seeds], kind=kind
            )
            bands[label] = band.clip_to_range(*get_metric_bounds(name))
        plots.append(MetricSubplot(get_metric_or_placeholder(name).display_name, bands, name, x_axis=AXIS))
    return plots


def build_tenth_tables(runs: Summaries) -> list[TextTable]:
    """Return one table per metric, with each label's mean over the seeds."""
    return [
        TextTable(
            f"{get_metric_or_placeholder(name).display_name} (1 takes part least)",
            ("", *map(str, range(1, TENTHS + 1))),
            tuple((label, *(f"{mean:.3g}" for mean in np.mean(seeds, axis=0))) for label, seeds in by_label.items()),
        )
        for name, by_label in _collect(runs).items()
    ]
