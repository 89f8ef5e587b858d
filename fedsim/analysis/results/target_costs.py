"""What it costs to reach a target: the rounds, the simulated time and the bytes until the first evaluation that does.

The costs of a run that misses the target are infinite. A cost that a run has not recorded is NaN.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from math import inf, isfinite, nan
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedsim.analysis.results.compared import TargetMetricValue
from fedsim.analysis.results.facts import Settings
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Method
from fedsim.analysis.results.paired_statistics import rounds_to_target
from fedsim.analysis.results.run_set import METHOD, RecordedRun, RunSet, list_axes, pick_run_per_seed
from fedsim.analysis.results.x_axis import TIME_AXIS, locate_rounds
from fedsim.metrics.doubts import LATER_EVENTS
from fedsim.metrics.measured.time import VIRTUAL_S

if TYPE_CHECKING:
    import pandas as pd


class Cost(NamedTuple):
    """The fields are columns of target.csv."""

    rounds: float = inf
    virtual_s: float = inf
    bytes: float = inf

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

    @cached_property
    def rows(self) -> list[CostRow]:
        """The rows in the study's order."""
        rows = []
        for setting, results in self.settings.items():
            for label, runs in results.groups.items():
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
                    rows.append(CostRow(setting, results.methods[label], costs, ids, tuple(unmeasured)))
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
        first = rounds_to_target(curve[0].tolist(), curve[1], self.target.value, higher_is_better=self.is_upward)
        if first.censored:
            return Cost()
        seconds = locate_rounds(results.runs, [run], [TIME_AXIS], np.array([first.round]))
        sent = locate_rounds(results.runs, [run], ["bytes"], np.array([first.round]))
        if run.doubts.get(VIRTUAL_S) == LATER_EVENTS:
            return Cost(first.round, nan, float(sent[0]))
        return Cost(first.round, float(seconds[0]), float(sent[0]))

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
        """Return whether a row is on the Pareto front of time and bytes."""
        own = (self.get_time(row), row.median.bytes)
        others = {(self.get_time(other), other.median.bytes) for other in self.rows} - {own}
        return all(map(isfinite, own)) and not any(time <= own[0] and sent <= own[1] for time, sent in others)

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
        return frame.round({"bytes": 0}).astype({"rounds": "Int64", "bytes": "Int64"})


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
