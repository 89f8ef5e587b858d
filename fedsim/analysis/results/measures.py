"""Reduce each run to one number: a final value, the value at a budget, or the rounds to a target."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from math import isfinite, isnan, nan

import numpy as np

from fedsim.analysis.results.definitions import find_mixed_definitions
from fedsim.analysis.results.grouped import find_second_halves, reduce_curve
from fedsim.analysis.results.paired_statistics import RoundsToTarget, rounds_to_target
from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.analysis.results.target import TargetMetricValue, is_within, parse_target
from fedsim.analysis.results.update_error import ERROR_RATIO
from fedsim.analysis.results.variance import average_between, describe_rounds, describe_second_half, is_estimate
from fedsim.analysis.results.x_axis import (
    TIME_AXIS,
    get_metric_for_axis,
    list_time_caveats,
    measure_spending,
    read_cost,
)
from fedsim.core import ScenarioError
from fedsim.metrics.registry import check_target_in_metric_range
from fedsim.metrics.time_units import choose_time_unit
from fedsim.metrics.validity import NOT_MEASURED, UNDEFINED, is_undefined
from fedsim.store.queries import Series

DIVERGED = "diverged"
UNREACHED = "unreached"
ENDED_EARLY = "ended earlier"
_UNITS = {"": 1, "s": 1, "min": 60, "h": 3600, "b": 1, "kb": 1e3, "mb": 1e6, "gb": 1e9, "tb": 1e12}
_UNITS |= {"d": 86_400, "kib": 2**10, "mib": 2**20, "gib": 2**30}
_BUDGET_UNITS = {
    "bytes": "bytes",
    "bytes_up": "uploaded bytes",
    "bytes_down": "downloaded bytes",
    "round_s": "measured seconds",
}


@dataclass(frozen=True)
class Sample:
    """One run's number, or NaN. `problem` says why it is absent or only a bound.

    `stand_in` says what was measured instead if the run has no global model to evaluate.
    """

    value: float = nan
    problem: str = ""
    stand_in: str = ""
    reached: RoundsToTarget | None = None


def parse_amount(text: str, option: str, example: str) -> tuple[str, float]:
    """Parse `NAME=NUMBER`. The number may have a unit, and the name may be missing.

    >>> parse_amount("bytes=1.5MB", "--at", "")
    ('bytes', 1500000.0)
    """
    name, _, amount = text.rpartition("=")
    parts = re.fullmatch(r"\s*([-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:e[-+]?[0-9]+)?)\s*([a-z]*)\s*", amount.lower())
    if parts is None or parts[2] not in _UNITS or not isfinite(float(parts[1])):
        raise ScenarioError(f"{option}: write it as in {example}; got {text!r}")
    return name.strip(), float(parts[1]) * _UNITS[parts[2]]


def parse_table_target(text: str, option: str) -> TargetMetricValue:
    """Parse a target, whose value may have a unit."""
    if is_within(text):
        return parse_target(text, option)
    return TargetMetricValue(*parse_amount(text, option, "test_accuracy=0.9 or within=2%"))


@dataclass(frozen=True)
class Measure:
    """How a metric becomes one number per run.

    Attributes
    ----------
    last : the number of evaluations to average.
    budget : an axis, such as `round` or `bytes`, and a limit. Later evaluations are ignored.
    target : what the metric should reach. The number is then the first round that does.
    cost : an axis, such as `virtual_s`. The number is then what was spent on it up to that round.
    direction : whether "higher" or "lower" values of the metric are better, if either.
    """

    runs: RunSet
    metric: str
    last: int = 1
    budget: tuple[str, float] | None = None
    target: TargetMetricValue | None = None
    direction: str | None = None
    cost: str | None = None

    def __post_init__(self) -> None:
        if self.runs.define(self.metric).over_rounds == "cumulative":
            object.__setattr__(self, "last", 1)

    def check(self) -> None:
        """Raise ScenarioError if the runs cannot be measured in this way."""
        if self.target is not None:
            level = self.target.level
            if level is not None and (problem := check_target_in_metric_range(self.metric, level, self.runs.catalog)):
                raise ScenarioError(f"--target: {problem}")
            if self.direction is None:
                raise ScenarioError(
                    f"--target: neither higher nor lower {self.metric} is better; say which with --better"
                )
        if self.budget is None:
            return
        axis, limit = self.budget
        if limit < 0:
            raise ScenarioError(f"--at: must not be negative, got {limit:g}")
        if axis not in ("round", "bytes"):
            self.runs.check_metric(get_metric_for_axis(axis), "--at")
        elif axis == "round":
            curves = (self._read_curve(run, self.metric) for run in self.runs.runs)
            rounds = np.unique(np.concatenate([[0], *(curve[0] for curve in curves if curve)]))
            if limit not in rounds:
                nearest = ", ".join(map(str, sorted(rounds[np.argsort(abs(rounds - limit))[:4]])))
                raise ScenarioError(
                    f"--at: no run has {self.metric} in round {limit:g}; the nearest rounds are {nearest}"
                )

    @property
    def better(self) -> str | None:
        """Whether "higher" or "lower" numbers are better, if either."""
        if self.target is None:
            return None if self._has_mixed_definitions else self.direction
        return None if self.runs.find_doubts(self.metric) or self.runs.find_doubts(self.cost or "") else "lower"

    @cached_property
    def _has_mixed_definitions(self) -> bool:
        return bool(find_mixed_definitions(self.runs.runs, self.metric))

    @cached_property
    def averages_rounds(self) -> bool:
        """Whether the number is a mean over many rounds, because one round's value is too noisy."""
        is_noisy = self.metric == ERROR_RATIO or is_estimate(self.runs.define(self.metric))
        return self.last == 1 and self.target is None and is_noisy

    @cached_property
    def _second_halves(self) -> dict[RecordedRun, tuple[int, int]]:
        """The rounds that give each run's variance. Empty for any other number."""
        is_variance = self.averages_rounds and self.budget is None and self.metric != ERROR_RATIO
        return find_second_halves(self.runs.runs) if is_variance else {}

    @cached_property
    def title(self) -> str:
        """The heading of the measure's columns."""
        if self.cost is not None:
            return self.runs.get_title(self.cost)
        name = self.runs.mark_title(self.metric)
        title = name if self.target is None else f"rounds to {self.target.describe(name)}"
        if self.budget is not None and list_time_caveats(self.runs, self.budget[0]):
            title += ", at an unreliable time"
        return title

    @property
    def description(self) -> str:
        """Which part of a run the number describes, for a caption."""
        if self.cost is not None:
            return "until then"
        if self.target is not None:
            return "in the first evaluation that reaches it"
        if self._second_halves:
            return f"as the {describe_second_half(half for run, half in self._second_halves.items() if run.succeeded)}"
        if self.averages_rounds and self.budget is None:
            curves = (self._read_curve(run, self.metric) for run in self.runs.runs)
            return f"as the {describe_rounds(filter(None, curves))}"
        averaged = f"as the mean of the last {self.last} evaluations " if self.last > 1 else ""
        averaged = "as the mean of all rounds " if self.averages_rounds else averaged
        # Bytes are recorded per round, and must not be mistaken for a total.
        when = "in" if self.runs.catalog.define(self.metric).is_summable_over_rounds else "after"
        if self.budget is None:
            return averaged.strip() or f"{when} the last round"
        axis, limit = self.budget
        if axis == "round":
            return f"{averaged}up to round {limit:.10g}" if averaged else f"{when} round {limit:.10g}"
        if axis == TIME_AXIS:
            time = choose_time_unit([limit])
            return f"{averaged}within a budget of {limit / time.seconds:,.6g} simulated {time.name}"
        unit = _BUDGET_UNITS.get(axis) or f"in {self.runs.catalog.get_title(axis)}"
        return f"{averaged}within a budget of {limit:,.12g} {unit}"

    def read(self, run: RecordedRun) -> Sample:
        """Return a run's number."""
        if not run.succeeded:
            return Sample(
                problem="unfinished" if run.row.status in ("running", "lost", "interrupted") else run.row.status
            )
        metric = run.choose_metric(self.metric, any_data=True)
        if metric is None:
            return Sample(problem=NOT_MEASURED)
        stand_in = run.describe_stand_in(self.metric)
        final = run.get_summary_section("final")
        if self.budget is None and self.target is None and is_undefined(metric, run.row.summary):
            return Sample(problem=UNDEFINED)
        if (self.last, self.budget, self.target) == (1, None, None) and metric in final:
            # JSON holds a number that is not finite as text.
            return self._build_sample(final[metric] if isinstance(final[metric], int | float) else nan, "", stand_in)
        curve = self._read_curve(run, metric)
        if curve is None:
            return Sample(problem=NOT_MEASURED)
        rounds, values = curve
        if self.target is not None:
            higher = self.direction == "higher"
            level = self.target.find_level(curve, self.last, higher=higher)
            reached = rounds_to_target(rounds.tolist(), values, level, higher_is_better=higher)
            spent_by_then = reached.round if self.cost is None else read_cost(self.runs, run, self.cost, reached.round)
            if isnan(spent_by_then):
                return Sample(problem=NOT_MEASURED)
            return Sample(spent_by_then, UNREACHED if reached.censored else "", stand_in, reached)
        if half := self._second_halves.get(run):
            mean = average_between(curve, *half)
            return Sample(problem=NOT_MEASURED) if isnan(mean) else self._build_sample(mean, "", "")
        problem = ""
        if self.averages_rounds and self.budget is not None and self.budget[0] == "round":
            # The last round before the limit may have had too few participants.
            kept = values[rounds <= self.budget[1]]
            return self._build_sample(float(kept.mean()), "", "") if len(kept) else Sample(problem=NOT_MEASURED)
        if self.budget is not None:
            axis, limit = self.budget
            spent = measure_spending(self.runs, run, [axis], rounds)
            if spent is None or spent[0] > limit:
                return Sample(problem=NOT_MEASURED)
            rounds = rounds[spent <= limit]
            values = values[spent <= limit]
            if spent[-1] < limit:
                problem = ENDED_EARLY
            elif axis == "round" and rounds[-1] != limit:
                return Sample(problem=NOT_MEASURED)
        if rounds[-1] == 0 and self.budget and self.budget[1] > 0:
            problem = "untrained"
        trained = values[rounds > 0] if rounds[-1] > 0 else values
        if len(trained) < self.last:
            problem = problem or f"with only {len(trained)} evaluations"
        value = reduce_curve((rounds, values), "mean" if self.averages_rounds else "final", self.last)
        # A run whose loss stayed finite has not diverged.
        if isnan(value) and metric != "test_loss" and self._has_finite_loss(run):
            return Sample(problem=UNDEFINED)
        return self._build_sample(value, problem, stand_in)

    def _has_finite_loss(self, run: RecordedRun) -> bool:
        curve = self._read_curve(run, "test_loss")
        return curve is not None and bool(np.isfinite(curve[1]).all())

    @staticmethod
    def _build_sample(value: float, problem: str, stand_in: str) -> Sample:
        return Sample(value, problem, stand_in) if isfinite(value) else Sample(problem=DIVERGED)

    def _read_curve(self, run: RecordedRun, metric: str) -> Series | None:
        return self.runs.read_curves([metric]).get((run.row.run, metric))


def parse_budget(runs: RunSet, text: str) -> tuple[str, float]:
    """Parse `--at`. `seconds` means simulated time if the runs have it, and otherwise the measured training time."""
    axis, limit = parse_amount(text, "--at", "round=50, bytes=10MB or seconds=60")
    if axis == "seconds":
        axis = "virtual_s" if runs.has_metric("virtual_s") else "round_s"
    return "round" if axis in ("", "rounds") else axis, limit
