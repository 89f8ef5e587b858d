"""The parts of a comparison: its runs, metrics, target and summaries."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import nan

from fedsim.analysis.results.paired_statistics import (
    ConfidenceInterval,
    PairedDifference,
)
from fedsim.analysis.run_result import RunResult
from fedsim.metrics.metric import Metric, MetricDirection, Reduction
from fedsim.metrics.registry import get_display_name, get_metric_or_placeholder


@dataclass(frozen=True)
class ComparisonMetric:
    """A metric and how to reduce it to one number per run: its mean over all rounds, or its final value."""

    name: str
    metric: str
    is_mean_over_rounds: bool = False
    declaration: Metric | None = field(default=None, compare=False, repr=False)

    @property
    def title(self) -> str:
        """The metric's human-readable name, for table headers and plot titles."""
        return get_display_name(self.metric, self.declaration)

    @property
    def better_direction(self) -> MetricDirection | None:
        """Which values of the metric are better: "higher", "lower", or None if neither are."""
        return (self.declaration or get_metric_or_placeholder(self.metric)).better

    @property
    def reduction(self) -> Reduction:
        """How a run's curve becomes one number."""
        if self.is_mean_over_rounds:
            return "mean"
        declared = (self.declaration or get_metric_or_placeholder(self.metric)).over_rounds
        return "cumulative" if declared == "cumulative" else "final"


@dataclass(frozen=True)
class TargetMetricValue:
    """A metric value that runs should reach, such as 90% accuracy.

    `chosen` is True if fedsim chose the value automatically, and False if the user gave it.
    """

    metric: str
    value: float
    chosen: bool = False


@dataclass(frozen=True)
class ComparedRun:
    """One run in a comparison of strategies: the strategy's label, the seed and the run's result."""

    label: str
    seed: int
    outcome: RunResult
    on_validation: bool = field(default=False, kw_only=True)
    """Whether this is a tuning trial, whose `test_` metrics are measured on held-out training data."""


@dataclass(frozen=True)
class StrategyMetricSummary:
    """One strategy's result for one metric: the mean over seeds, and the paired difference to the baseline, if any."""

    interval: ConfidenceInterval
    difference: PairedDifference | None = None
    p_holm: float = nan
