"""Plot how stale the client updates of asynchronous runs were, from the percentiles in their summary.json."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.views.chart import MetricSubplot

STALENESS_KEY = "staleness"


def build_staleness_panels(
    summaries: Mapping[str, Iterable[Mapping[str, Any]]], band: str = "ci"
) -> list[MetricSubplot]:
    """Plot the cumulative distribution of the staleness of client updates, for each asynchronous strategy.

    Synchronous runs are omitted.
    """
    curves = {}
    for label, runs in summaries.items():
        percentiles = [np.array(run[STALENESS_KEY]["percentiles"]) for run in runs if STALENESS_KEY in run]
        if percentiles:
            steps = np.unique(np.concatenate(percentiles))
            shares = [(steps, np.searchsorted(values[1:], steps, side="right") / 100) for values in percentiles]
            curves[label] = compute_confidence_band(shares, kind=band).clip_to_range(0.0, 1.0)
    return (
        [MetricSubplot("share of updates with at most this staleness", curves, "share", x_axis=STALENESS_KEY)]
        if curves
        else []
    )
