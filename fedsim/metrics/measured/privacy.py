"""The metrics of differential privacy: the epsilon that the clients have spent."""

from __future__ import annotations

from fedsim.metrics.metric import HEADLINE, RESULT, Metric
from fedsim.metrics.tenths import define_tenths

METRICS = (
    Metric(
        "dp_epsilon",
        "1",
        "the largest epsilon that any client has spent so far; `privacy` in summary.json gives its delta, the unit of "
        "privacy and the neighbor relation",
        "lower",
        ("privacy",),
        title="largest epsilon",
        shown_in=HEADLINE,
        over_rounds="cumulative",
    ),
    Metric(
        "dp_epsilon_mean",
        "1",
        "the mean of the clients' epsilons",
        "lower",
        ("privacy",),
        title="mean epsilon",
        shown_in=RESULT,
        over_rounds="cumulative",
    ),
    define_tenths("dp_epsilon", "the mean of the clients' epsilons", "epsilon", ("privacy",)),
)
