"""Metrics of asynchronous training: the staleness of buffered updates, and the model versions that the server keeps."""

from __future__ import annotations

from fedsim.metrics.metric import CHART, Facts, Metric

BUFFERED: Facts = ("buffered",)
_STALENESS = "staleness of the aggregated updates: the number of server steps since the client received its model"

METRICS = (
    Metric("staleness_mean", "steps", f"mean {_STALENESS}", when=BUFFERED, shown_in=CHART),
    Metric("staleness_max", "steps", f"largest {_STALENESS}", when=BUFFERED, shown_in=CHART),
    Metric(
        "model_versions", "models", "number of old model versions on which clients are still training", when=BUFFERED
    ),
)
