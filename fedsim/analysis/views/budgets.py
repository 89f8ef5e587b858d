"""Compare runs at equal simulated time and at equal numbers of client updates.

Rounds are not comparable between a synchronous and a buffered server, or between buffer sizes. Here each run's
evaluations are first placed on the run's own axis, and the seeds are then averaged at common positions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from math import nan

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, Vector, compute_band_at
from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.references import find_reference, list_federated
from fedsim.analysis.results.x_axis import (
    BYTES_UP,
    TIME_AXIS,
    TRAFFIC_METRICS,
    UPDATES_AXIS,
    list_time_caveats,
    locate_rounds,
)
from fedsim.analysis.views.chart import AxisOptions, Chart, MetricSubplot
from fedsim.analysis.views.table import Table, build_paired_table
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.registry import describe_if_higher_or_lower_is_better
from fedsim.metrics.time_units import TimeUnit, choose_time_unit

CURVE_POINTS = 101
"""The number of positions at which a curve is drawn."""
MAX_ROUNDS_RATIO = 2
"""If the runs' numbers of rounds differ by more than this factor, the x axis shows simulated time instead of rounds."""
SIMILAR_BYTES_RATIO = 1.01
"""If total bytes differ by at most this factor, a plot against bytes would only repeat the plot against rounds."""


@dataclass(frozen=True)
class TrainingBudgetCurves:
    """One metric of several strategies as a function of the training budget: simulated time or client updates.

    Attributes
    ----------
    metric : the metric on the y axis.
    axis : `virtual_s` or `client_updates`.
    runs : by label and seed, the budget that was spent at each evaluation, and the metric's value there.
    caveats : why the axis is unreliable, if it is.
    decides : as in `build_paired_table`.
    """

    metric: str
    axis: str
    runs: Mapping[str, Mapping[int, tuple[Vector, Vector]]]
    catalog: MetricCatalog = field(default_factory=MetricCatalog, compare=False, repr=False)
    caveats: tuple[str, ...] = ()
    decides: bool = False

    @property
    def _unit(self) -> TimeUnit:
        ends = (float(spent[-1]) for seeds in self.runs.values() for spent, _ in seeds.values())
        return choose_time_unit(ends if self.axis == TIME_AXIS else ())

    @property
    def _axis_label(self) -> str:
        label = f"simulated {self._unit.name}" if self.axis == TIME_AXIS else "client updates"
        return f"{label} (unreliable)" if self.caveats else label

    @property
    def max_budget_reached_by_all_runs(self) -> float:
        return min(float(spent[-1]) for seeds in self.runs.values() for spent, _ in seeds.values())

    def build_mean_curves_plot(self, target: float | None = None, band: str = "ci") -> MetricSubplot:
        """Return a plot of each strategy's mean curve over seeds. A curve ends where its shortest run ends."""
        curves = {
            label: self._average_over_seeds(list(seeds.values()), band) for label, seeds in self.runs.items() if seeds
        }
        return MetricSubplot(
            f"{self.catalog.get_title(self.metric)} over {self._axis_label}",
            curves,
            self.metric,
            target,
            self.axis,
            x=AxisOptions(self._unit.rename(self.catalog.get_title(self.axis))),
            notes=self.caveats,
            catalog=self.catalog,
        )

    def _average_over_seeds(self, runs: list[tuple[Vector, Vector]], kind: str) -> ConfidenceBand:
        x_values = np.linspace(max(spent[0] for spent, _ in runs), min(spent[-1] for spent, _ in runs), CURVE_POINTS)
        band = compute_band_at(x_values, [np.interp(x_values, *run) for run in runs], kind)
        return replace(band, rounds=x_values / self._unit.seconds).clip_to_range(*self.catalog.get_bounds(self.metric))

    def tabulate_at_equal_budget(self, baseline: str) -> Table:
        """Return a table of each strategy's metric at equal simulated time, or after equally many client updates."""
        budget = self.max_budget_reached_by_all_runs
        name = self.catalog.get_title(self.metric)
        direction = describe_if_higher_or_lower_is_better(self.metric, self.catalog.define(self.metric))
        title = f"{name} after {budget / self._unit.seconds:,.6g} {self._axis_label} (interpolated{direction})"
        return self._tabulate(title, baseline, lambda spent, values: float(np.interp(budget, spent, values)))

    def tabulate_cost_to_target(self, baseline: str, target: float) -> Table:
        """Return a table of the simulated time, or client updates, that each strategy needed to reach `target`."""
        higher = self.catalog.higher_is_better(self.metric)

        def find_cost(spent: Vector, values: Vector) -> float:
            reached = spent[values >= target if higher else values <= target]
            return float(reached[0]) / self._unit.seconds if len(reached) else nan

        goal = f"{self.catalog.get_title(self.metric)} is {'at least' if higher else 'at most'} {target:.10g}"
        return self._tabulate(f"{self._axis_label} until {goal} (over the seeds that reach it)", baseline, find_cost)

    def _tabulate(self, title: str, baseline: str, measure: Callable[[Vector, Vector], float]) -> Table:
        seeds = sorted({seed for runs in self.runs.values() for seed in runs})
        values = {label: {seed: measure(*runs[seed]) for seed in sorted(runs)} for label, runs in self.runs.items()}
        shown = ("seeds", "difference", "p (Holm)")
        table = build_paired_table(title, Paired(values, baseline), {}, shown, seeds=len(seeds), decides=self.decides)
        return replace(table, notes=(*table.notes, *(f"{text[0].upper()}{text[1:]}." for text in self.caveats)))


def build_budget_curves(metric: str, results: Results) -> list[TrainingBudgetCurves]:
    """Return a metric's curves over simulated time and over client updates, if every run simulates time."""
    curves = []
    for axis in (TIME_AXIS, UPDATES_AXIS):
        runs: dict[str, dict[int, tuple[Vector, Vector]]] = {label: {} for label in list_federated(results)}
        for label, seeds in runs.items():
            for seed, (rounds, values) in results.read_budget_curves(metric, label).items():
                seeds[seed] = locate_rounds(results.runs, [results.drawn[label][seed]], [axis], rounds), values
                if np.isnan(seeds[seed][0]).all():
                    return []
        if any(runs.values()):
            caveats = list_time_caveats(results.runs, axis)
            curves.append(TrainingBudgetCurves(metric, axis, runs, results.runs.catalog, caveats))
    return curves


def add_time_and_update_count_plots(panels: list[Chart], main: str, results: Results, band: str = "ci") -> list[Chart]:
    """Extend a figure of metrics by round with plots against simulated time and the number of client updates.

    Strategies may run for very different numbers of rounds, as with different FedBuff buffer sizes. Rounds are then a
    poor x axis. In that case, the new plots come first, and the existing plots switch to simulated time.
    """
    if not (budgets := build_budget_curves(main, results)):
        return panels
    target = next((panel.target for panel in panels if isinstance(panel, MetricSubplot) and panel.metric == main), None)
    added: list[Chart] = [curves.build_mean_curves_plot(target, band) for curves in budgets]
    lengths = [rounds[-1] for label in results.groups for rounds, _ in results.read_budget_curves(main, label).values()]
    if max(lengths) <= MAX_ROUNDS_RATIO * min(lengths):
        return panels + added
    for panel in panels:
        if not isinstance(panel, MetricSubplot) or panel.x_axis != "round":
            added.append(panel)
        elif panel.metric != main:
            over_time = build_budget_curves(panel.metric, results)[:1]
            added += [curves.build_mean_curves_plot(panel.target, band) for curves in over_time]
    return added


def plot_against_bytes_sent(panel: MetricSubplot, results: Results) -> MetricSubplot | None:
    """Return a copy of a plot with total bytes sent on the x axis, or None if all strategies sent about as much."""
    curves = {}
    for label, curve in panel.curves.items():
        if find_reference(results, label):
            continue
        axes = [name for name in TRAFFIC_METRICS if results.read_curves(name, label, drawn=True)][:1]
        curves[label] = replace(
            curve, rounds=locate_rounds(results.runs, results.drawn[label].values(), axes, curve.rounds)
        )
    last = [float(curve.rounds[-1]) for curve in curves.values()]
    if len(last) < 2 or np.isnan(last).any() or min(last) <= 0 or max(last) <= SIMILAR_BYTES_RATIO * min(last):
        return None
    return replace(panel, title=f"{panel.title} over bytes", curves=curves, x_axis=BYTES_UP)


def list_budget_tables(
    results: Results, metric: str, target: float | None = None, *, decides: bool = False
) -> Iterator[Table]:
    """Yield the metric after equal time and equally many updates, and the time and updates needed for a target."""
    names = results.titles
    federated = list_federated(results)
    baseline = names[results.baseline if results.baseline in federated else federated[0]]
    for curves in build_budget_curves(metric, results):
        named = replace(curves, runs={names[label]: runs for label, runs in curves.runs.items()}, decides=decides)
        yield named.tabulate_at_equal_budget(baseline)
        if target is not None:
            yield named.tabulate_cost_to_target(baseline, target)
