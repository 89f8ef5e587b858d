"""The variance that client sampling causes. It has its own module, so that its column follows the older ones."""

from __future__ import annotations

from typing import Final

from fedsim.metrics.metric import RESULT, Metric

SAMPLING_VARIANCE: Final = "sampling_variance"
"""The name of the metric, and of the section of a run's summary that says what it assumes or why it is missing."""

METRICS = (
    Metric(
        SAMPLING_VARIANCE,
        "norm^2",
        "variance of the strategy's update over random cohorts, estimated from the round's participants; before the "
        "server's learning rate, and without the server's privacy noise",
        "lower",
        ("sampling",),
        shown_in=RESULT,
        over_rounds="mean",
    ),
)
