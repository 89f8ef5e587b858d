"""The metric for differential privacy: the budget epsilon that a run has spent."""

from __future__ import annotations

from fedsim.metrics.metric import Metric

METRICS = (
    Metric(
        "dp_epsilon",
        "1",
        "privacy budget epsilon spent so far, for the delta in `strategy.dp_delta`; neighboring datasets add or remove "
        "one client under Poisson sampling, and replace one client under fixed-size sampling",
        "lower",
        ("privacy",),
    ),
)
