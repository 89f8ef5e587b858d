"""What runs should reach: one value of a metric, or for each run a value near its own final one."""

from __future__ import annotations

import re
from dataclasses import dataclass
from math import isfinite, nan

from fedsim.analysis.results.grouped import reduce_curve
from fedsim.core import ScenarioError
from fedsim.store.queries import Series

OWN_LEVEL = "Each run aims at its own final score, so a method that is soon done may have learned less."
_WITHIN = re.compile(r"\s*(?:(\S+)\s+)?within\s*=(.*)")


@dataclass(frozen=True)
class TargetMetricValue:
    """A metric value that runs should reach, such as 90% accuracy. It is `chosen` if the user gave none.

    With `is_within`, `value` is the percentage by which a run may still fall short of its own final score. An empty
    `metric` stands for the main one.
    """

    metric: str
    value: float
    chosen: bool = False
    is_within: bool = False

    def __str__(self) -> str:
        return f"{self.metric} within={self.value:.10g}%".lstrip() if self.is_within else f"{self.metric}={self.value}"

    @property
    def level(self) -> float | None:
        """The value that all runs share, if any."""
        return None if self.is_within else self.value

    def describe(self, title: str, relation: str = "") -> str:
        """Return the target in words, given the metric's title and what stands before a fixed value."""
        if self.is_within:
            return f"{title} within {self.value:.10g}% of its final value"
        return " ".join(filter(None, (title, relation, f"{self.value:.10g}")))

    def find_level(self, curve: Series | None, last: int, *, higher: bool) -> float:
        """Return the value that a run has to reach, whose final score is the mean of its `last` evaluations.

        `curve` is None for a run that has not finished. That has no final score, and no value reaches NaN.
        """
        if not self.is_within:
            return self.value
        final = nan if curve is None else reduce_curve(curve, "final", last)
        # A mean of equal values may be rounded to just beyond them.
        slack = abs(final) * (self.value / 100 + 1e-12)
        if not isfinite(final):
            return nan
        return final - slack if higher else final + slack


def parse_target(text: str, option: str = "--target") -> TargetMetricValue:
    """Parse `METRIC=VALUE` or `METRIC within=2%`. The metric may be missing.

    >>> parse_target("test_accuracy=0.9").value, parse_target("test_mae within=2%")
    (0.9, TargetMetricValue(metric='test_mae', value=2.0, chosen=False, is_within=True))
    """
    if within := _WITHIN.fullmatch(text):
        share = within[2].strip()
        percent = _parse_number(share[:-1]) if share.endswith("%") else nan
        if not 0 <= percent < 100:
            raise ScenarioError(f"{option}: `within` takes a percentage below 100, as in within=2%; got {text!r}")
        return TargetMetricValue(within[1] or "", percent, is_within=True)
    metric, _, value = text.rpartition("=")
    if not isfinite(number := _parse_number(value)):
        raise ScenarioError(
            f"{option}: write it as METRIC=VALUE, for instance test_accuracy=0.9, or as within=2%; got {text!r}"
        )
    return TargetMetricValue(metric.strip(), number)


def is_within(text: str) -> bool:
    """Return whether a target's text asks for a share of the final score."""
    return _WITHIN.fullmatch(text) is not None


def _parse_number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return nan
