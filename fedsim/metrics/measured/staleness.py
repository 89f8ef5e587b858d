"""Metrics of asynchronous training: the staleness of buffered updates, and the model versions that the server keeps."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric

BUFFERED: Facts = ("buffered",)

METRICS = (
    Metric("staleness_mean", "steps", "mean staleness of the updates in the buffer", when=BUFFERED),
    Metric("staleness_max", "steps", "largest staleness of an update in the buffer", when=BUFFERED),
    Metric("model_versions", "models", "earlier model versions that clients in flight still use", when=BUFFERED),
)
