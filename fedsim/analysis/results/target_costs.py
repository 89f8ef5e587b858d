"""What it costs to reach a target: the rounds, the simulated time and the bytes until the first evaluation that does.

The costs of a run that misses the target are infinite. A cost that a run has not recorded is NaN.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf, isfinite, nan
from operator import le
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedsim.analysis.results.definitions import find_mixed_definitions
from fedsim.analysis.results.facts import Settings
from fedsim.analysis.results.grouped import Results, reduce_curve
from fedsim.analysis.results.methods import Method
from fedsim.analysis.results.paired_statistics import rounds_to_target
from fedsim.analysis.results.references import list_federated
from fedsim.analysis.results.run_set import METHOD, RecordedRun, RunSet, list_axes, pick_run_per_seed
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.results.x_axis import read_cost
from fedsim.core import ScenarioError
from fedsim.metrics.measured.traffic import BUSIEST_UPLOAD, MEDIAN_UPLOAD
from fedsim.metrics.registry import get_target_bounds

if TYPE_CHECKING:
    import pandas as pd


class Cost(NamedTuple):
    """The fields are columns of target.csv."""

    rounds: float = inf
    virtual_s: float = inf
    bytes: float = inf
    bytes_up_median_device: float = inf
    bytes_up_busiest_device: float = inf

    @property
    def is_reached(self) -> bool:
        """Whether the target was reached."""
        return isfinite(self.rounds)


@dataclass(frozen=True)
class CostRow:
    """One method in one setting, with its costs by seed."""

    setting: str
    method: Method
    costs: Mapping[int, Cost]
    run_ids: tuple[str, ...] = ()
    unmeasured_seeds: tuple[int, ...] = ()
    final: float = nan
    """The mean of the finished seeds' final scores."""

    @property
    def measured(self) -> list[Cost]:
        """The costs of the seeds that have the target's metric."""
        return [cost for seed, cost in self.costs.items() if seed not in self.unmeasured_seeds]

    @cached_property
    def median(self) -> Cost:
        """The median of each cost. For an even number of seeds, it is the mean of the middle two."""
        return Cost(*np.median(self.measured or [Cost()], axis=0).tolist())

    @property
    def num_reached(self) -> int:
        """The number of seeds that reached the target."""
        return sum(cost.is_reached for cost in self.costs.values())


@dataclass(frozen=True)
class TargetCosts:
    """The costs of a study's runs."""

    settings: Settings
    target: TargetMetricValue

    def __post_init__(self) -> None:
        if not self.target.metric:
            object.__setattr__(self, "target", replace(self.target, metric=self.runs.main_metric or "test_loss"))

    @cached_property
    def rows(self) -> list[CostRow]:
        """The rows in the study's order. The references have no costs to compare."""
        rows = []
        for setting, results in self.settings.items():
            for label in list_federated(results):
                runs = results.groups[label]
                # A part of a card leaves runs out. They have neither reached the target nor missed it.
                begun = pick_run_per_seed(
                    run for run in runs if run.row.summary.get("status") is not None or not run.succeeded
                )
                if costs := {seed: self._measure(results, run) for seed, run in begun.items()}:
                    is_measured = any(results.read_curve(run, self.target.metric) for run in runs)
                    # A run that has ended without the metric has not missed the target either.
                    unmeasured = [
                        seed
                        for seed, run in begun.items()
                        if not is_measured or (run.succeeded and not results.read_curve(run, self.target.metric))
                    ]
                    ids = tuple(run.row.run for run in begun.values())
                    curves = (results.read_curve(run, self.target.metric) for run in begun.values() if run.succeeded)
                    finals = [reduce_curve(curve, "final", results.last) for curve in curves if curve]
                    final = float(np.mean(finals)) if finals else nan
                    rows.append(CostRow(setting, results.methods[label], costs, ids, tuple(unmeasured), final))
        return rows

    @cached_property
    def runs(self) -> RunSet:
        """The runs of all settings."""
        groups = (group for results in self.settings.values() for group in results.groups.values())
        return RunSet.from_runs(None, (run for group in groups for run in group))

    @cached_property
    def is_upward(self) -> bool:
        """Whether the metric must rise to the target."""
        return self.runs.catalog.higher_is_better(self.target.metric)

    def _measure(self, results: Results, run: RecordedRun) -> Cost:
        curve = results.read_curve(run, self.target.metric)
        if curve is None:
            return Cost()
        level = self.target.find_level(curve if run.succeeded else None, results.last, higher=self.is_upward)
        first = rounds_to_target(curve[0].tolist(), curve[1], level, higher_is_better=self.is_upward)
        if first.censored:
            return Cost()
        return Cost(first.round, *(read_cost(results.runs, run, name, first.round) for name in Cost._fields[1:]))

    @cached_property
    def has_clock(self) -> bool:
        """Whether all rows that reach the target have a simulated time."""
        times = [row.median.virtual_s for row in self.rows if row.median.is_reached]
        return bool(times) and all(map(isfinite, times))

    def get_time(self, row: CostRow) -> float:
        """Return a row's simulated seconds, or its rounds without a clock."""
        if self.has_clock and row.median.is_reached:
            return row.median.virtual_s
        return row.median.rounds

    @cached_property
    def ranked(self) -> list[CostRow]:
        """The rows, the soonest first."""
        return sorted(
            self.rows, key=lambda row: (self.get_time(row), np.nan_to_num(row.median.bytes, nan=inf), -row.num_reached)
        )

    def is_unbeaten(self, row: CostRow) -> bool:
        """Return whether a row is on the Pareto front of time and bytes, and under `within` of the final score."""
        if self._has_mixed_definitions:
            return False
        own = self._list_criteria(row)
        others = {*map(self._list_criteria, self.rows)} - {own}
        return all(map(isfinite, own)) and not any(all(map(le, other, own)) for other in others)

    @cached_property
    def _has_mixed_definitions(self) -> bool:
        return bool(find_mixed_definitions(self.runs.runs, self.target.metric))

    def _list_criteria(self, row: CostRow) -> tuple[float, float, float]:
        shortfall = -row.final if self.is_upward else row.final
        return self.get_time(row), row.median.bytes, shortfall if self.target.is_within else 0.0

    def to_frame(self) -> pd.DataFrame:
        """Return a row for each run. It has no costs if it missed the target, and no `reached` without the metric."""
        import pandas as pd

        records = [
            (row.setting, row.method.name, seed, cost.is_reached, *(one if isfinite(one) else nan for one in cost))
            for row in self.rows
            for seed, cost in row.costs.items()
        ]
        frame = pd.DataFrame(records, columns=["setting", "method", "seed", "reached", *Cost._fields])
        is_unmeasured = [seed in row.unmeasured_seeds for row in self.rows for seed in row.costs]
        if any(is_unmeasured):
            frame["reached"] = frame["reached"].astype("boolean").mask(pd.Series(is_unmeasured))
        counts = ("rounds", "bytes", MEDIAN_UPLOAD, BUSIEST_UPLOAD)
        return frame.round(dict.fromkeys(counts, 0)).astype(dict.fromkeys(counts, "Int64"))


def measure_stored_runs(runs: RunSet, target: TargetMetricValue, option: str, last: int = 1) -> TargetCosts:
    """Return the costs of any runs. Raise ScenarioError, which names `option`, if they cannot reach the target."""
    runs.runs.sort(key=lambda run: (run.position, run.row.started))
    metric = runs.check_metric(target.metric or runs.find_main_metric(option), option)
    low, high = get_target_bounds(metric, runs.catalog)
    if runs.catalog.define(metric).better is None:
        raise ScenarioError(f"{option}: neither higher nor lower {metric} is better; choose a score or a loss")
    if target.level is not None and not low <= target.level <= high:
        raise ScenarioError(f"{option}: {metric} lies between {low:g} and {high:g}, got {target.level:g}")
    settings = {name: replace(results, last=last) for name, results in group_by_setting(runs).items()}
    return TargetCosts(settings, replace(target, metric=metric))


def group_by_setting(runs: RunSet) -> Settings:
    """Group stored runs by their methods, and by whatever else sets them apart."""
    keys = list_axes(runs.runs)
    keys += runs.find_separating_keys([METHOD, *keys])
    groups: dict[str, dict[str, list[RecordedRun]]] = {}
    for (method, *values), members in runs.group([METHOD, *keys]).items():
        setting = ", ".join(f"{key}={value}" for key, value in zip(keys, values, strict=True))
        groups.setdefault(setting, {})[method] = members
    return describe_groups(runs, groups)


def describe_groups(runs: RunSet, groups: Mapping[str, Mapping[str, list[RecordedRun]]]) -> Settings:
    """Return the results of runs that are grouped by their setting and their method's name."""
    styles = runs.choose_styles({name for named in groups.values() for name in named})
    return {
        setting: Results(runs, named, described={name: Method(name, styles[name]) for name in named})
        for setting, named in groups.items()
    }
