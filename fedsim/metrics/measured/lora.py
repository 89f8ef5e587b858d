"""Federated LoRA: the error of aggregating the factors, and the probe's values for the factors."""

from __future__ import annotations

from fedsim.metrics.metric import Metric, define_tagged_metric

METRICS = (
    Metric(
        "aggregation_error",
        "1",
        "||P - B* A*|| / ||P|| over all layers: P is the cohort's mean of B_i A_i, and B*, A* are its mean factors",
        "lower",
        ("server", "lora"),
        title="aggregation error of the LoRA factors",
    ),
    define_tagged_metric(
        "probe_factor_bias2", "norm^2", "probe_bias2 of the LoRA factors", "lower", ("probe", "lora"), signed=True
    ),
    define_tagged_metric(
        "probe_factor_variance", "norm^2", "probe_variance of the LoRA factors", "lower", ("probe", "lora"), signed=True
    ),
)
