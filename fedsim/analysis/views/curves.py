"""Plot the metrics of stored runs as `fedsim figure` does: one curve per strategy, with a band over seeds."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, choose_band, compute_band_at
from fedsim.analysis.results.facts import list_chart_caveats
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.measures import Measure
from fedsim.analysis.results.run_grouping import find_common_scenario_name
from fedsim.analysis.results.run_set import (
    METHOD,
    Coordinates,
    RecordedRun,
    RunSet,
    format_key_value,
    is_fraction,
    list_axes,
    note_training_examples,
    shorten_key,
)
from fedsim.analysis.results.variance import AVERAGED, is_estimate
from fedsim.analysis.results.x_axis import get_metric_for_axis, list_time_caveats, locate_rounds
from fedsim.analysis.views.chart import AxisOptions, MetricSubplot, convert_time_axes, needs_log_x_axis
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun
from fedsim.metrics.validity import is_global_model_untrained, is_undefined
from fedsim.scenario.figure import ROUND, Figure
from fedsim.store.database import RunRow, Store

_DATASET_KEYS = ("data.dataset", "data.path", "data.subset", "data.label")
MAX_POINTS = 400
"""The maximum number of points in a curve."""


@dataclass(frozen=True)
class MetricCurvesFigure:
    """A figure of stored runs. `store`, `rows` and `where` select them as in `RunSet`."""

    store: Store | None
    rows: tuple[RunRow, ...]
    config: Figure
    where: Mapping[str, Collection[Any]] = field(default_factory=dict)

    @cached_property
    def runs(self) -> RunSet:
        """The runs that the figure shows."""
        return RunSet(self.store, self.rows, self.where)

    @cached_property
    def title(self) -> str:
        """The figure's title: the given one, the scenario name that the runs share, or else the number of runs."""
        name = find_common_scenario_name(row.name for row in self.rows if row.name)
        return self.config.title or name or count_noun(len(self.rows), "run")

    @cached_property
    def _x_key(self) -> str | None:
        """The setting on the x axis, or None if the axis follows the training."""
        x = self.config.x
        if x == ROUND or self.runs.has_metric(get_metric_for_axis(x)):
            return None
        try:
            return self.runs.check_key(x, "--x")
        except ScenarioError as error:
            if "." in x:
                raise
            try:
                self.runs.check_metric(get_metric_for_axis(x), "--x")
            except ScenarioError as other:
                raise ScenarioError(f"{other}\n{str(error).splitlines()[-1]}") from None
            raise

    @cached_property
    def metrics(self) -> tuple[str, ...]:
        """The names of the metrics to plot. Raises ScenarioError if none of the runs has a requested metric."""
        named = tuple(self.runs.check_metric(name, "--y") for name in self.config.y or ())
        return named or (self.runs.find_main_metric("--y"),)

    @cached_property
    def _panel_keys(self) -> list[str]:
        if self.config.panels is None:
            axes = (axis for axis in list_axes(self.runs.runs) if axis != self._x_key)
            return [axis for axis in axes if len(self.runs.group([axis])) > 1]
        return [self.runs.check_key(key.strip(), "--panels") for key in self.config.panels.split(",") if key.strip()]

    @cached_property
    def _results(self) -> dict[Coordinates, dict[str, Results]]:
        """The methods' runs by panel, and by their value of the setting on the x axis, or "" without one."""
        shown = [key for key in (*self._panel_keys, self._x_key) if key is not None]
        labels = self.runs.name_series([key for key in shown if key != METHOD])
        groups = self.runs.group_all(self._panel_keys)
        panels = {}
        for place in self.runs.order(self._panel_keys, groups):
            by_label: dict[Coordinates, list[RecordedRun]] = {}
            for run in (run for run in groups[place] if run.row.run in labels):
                by_label.setdefault((run.name_method(shown), labels[run.row.run]), []).append(run)
            by_x: dict[str, dict[str, list[RecordedRun]]] = {}
            for method, label in self.runs.order([METHOD, "label"], by_label):
                for run in by_label[method, label]:
                    by_x.setdefault((self._x_key and run.get_value(self._x_key)) or "", {}).setdefault(
                        label, []
                    ).append(run)
            named = {x: Results.from_names(self.runs, runs, self.config.smooth) for x, runs in by_x.items()}
            panels[place] = {x: replace(results, in_percent=self.config.percent) for x, results in named.items()}
        return panels

    @cached_property
    def _repeats(self) -> list[tuple[str, Results]]:
        """The label of each group of runs that is averaged, with the results that hold it."""
        return [(label, one) for panel in self._results.values() for one in panel.values() for label in one.groups]

    @cached_property
    def band(self) -> str:
        """The kind of band. By default, it suits the curve with the fewest seeds that has a band."""
        counts = (len(results.drawn[label]) for label, results in self._repeats)
        return self.config.band or choose_band(min((count for count in counts if count > 1), default=1))

    @property
    def excluded_runs_note(self) -> str:
        """A note on the failed, unfinished or repeated runs that the curves omit, or an empty string."""
        excluded = ((label, group.describe_excluded(label, drawn=not self._x_key)) for label, group in self._repeats)
        notes = [f"{label}: {note}" for label, note in excluded if note]
        if earlier := len(self.runs.runs) - sum(len(results.groups[label]) for label, results in self._repeats):
            notes.append(f"{earlier} that a later call of the study replaced, or that never started")
        return "; ".join(notes)

    @cached_property
    def _x_options(self) -> AxisOptions:
        if self._x_key is None:
            if self.config.xlabel is None and list_time_caveats(self.runs, self.config.x):
                return AxisOptions(self.runs.get_title(self.config.x), self.config.xlim)
            return AxisOptions(self.config.xlabel, self.config.xlim)
        groups = self.runs.group_all([self._x_key])
        values = [
            value for (value,) in self.runs.order([self._x_key], groups) if groups[value,][0].get_value(self._x_key)
        ]
        try:
            positions = [float(value) for value in values]
            is_log = max(positions, default=0) >= 10 * min(positions, default=0) > 0
        except ValueError:
            positions = [float(index) for index in range(len(values))]
            is_log = False
        if self.config.xlim is not None and self.config.xlim[0] <= 0:
            is_log = False
        label = shorten_key(self._x_key) if self.config.xlabel is None else self.config.xlabel
        return AxisOptions(label, self.config.xlim, dict(sorted(zip(positions, values, strict=True))), is_log)

    @cached_property
    def panels(self) -> list[MetricSubplot]:
        """The subplots: one for each metric and each value of the panel keys."""
        styles = self.runs.choose_styles({label for label, _ in self._repeats})
        by_metric = {metric: self._build_subplots(metric, styles) for metric in self.metrics}
        if not any(by_metric.values()):
            if any(is_global_model_untrained(run.row.summary) for run in self.runs.runs):
                raise ScenarioError(
                    f"{', '.join(self.metrics)}: not measured, because the global model is partly untrained; "
                    "plot a metric personal_*, which runs with `evaluate.clients` report"
                )
            if any(is_undefined(name, run.row.summary) for name in self.metrics for run in self.runs.runs):
                raise ScenarioError(
                    f"{', '.join(self.metrics)}: undefined in these runs, as without positive examples; plot another "
                    "metric, such as test_loss"
                )
            raise ScenarioError("the selected runs have no metric values to plot yet; wait for their first evaluation")
        fractions = [
            metric
            for metric, subplots in by_metric.items()
            if is_fraction(
                self.runs, metric, (curve.mean.max() for subplot in subplots for curve in subplot.curves.values())
            )
        ]
        scaled = (fractions or self.metrics) if self.config.percent else ()
        panels = [replace(s, in_percent=metric in scaled) for metric, subplots in by_metric.items() for s in subplots]
        if self._x_key is None:
            # All subplots have the same x axis, so they must agree on its scale.
            x = replace(self._x_options, is_log=all(map(needs_log_x_axis, panels)))
            panels = [replace(panel, x=x) for panel in panels]
        # The user's own label cannot know which unit would be chosen.
        return convert_time_axes(panels, x=self.config.xlabel is None, y=self.config.ylabel is None)

    def name_panels(self) -> dict[str, MetricSubplot]:
        """Return the subplots by a form of their title that suits a file's name."""
        return {re.sub(r"\W+", "-", panel.title).strip("-"): panel for panel in self.panels}

    def _build_subplots(self, metric: str, styles: Mapping[str, int]) -> list[MetricSubplot]:
        subplots = []
        compute = self._compute_mean_curve if self._x_key is None else self._compute_final_values
        for place, by_x in self._results.items():
            labels = dict.fromkeys(label for results in by_x.values() for label in results.groups)
            curves = {label: compute(by_x, label, metric) for label in labels}
            bounds = self.runs.catalog.get_bounds(metric)
            curves = {label: c.clip_to_range(*bounds) for label, c in curves.items() if len(c.mean)}
            pairs = list(zip(self._panel_keys, place, strict=True))
            title = ", ".join(
                [self.runs.get_title(metric), *(f"{key.rpartition('.')[2]} {text}" for key, text in pairs)]
            )
            setting = ", ".join(format_key_value(key, text) for key, text in pairs)
            shown = [run for results in by_x.values() for runs in results.groups.values() for run in runs]
            note = note_training_examples(metric, shown)
            setting += note if setting else ""
            if curves:
                dataset = frozenset((key, run.settings.get(key, "")) for run in shown for key in _DATASET_KEYS)
                subplot = MetricSubplot(title + note, curves, metric, None, self.config.x, setting, styles)
                subplots.append(replace(subplot, dataset=dataset, catalog=self.runs.catalog))
        # The subplots share their axes, so they must agree on the scale.
        is_log = any(subplot.log_y_axis_lower_limit for subplot in subplots) and self.config.ylim is None
        y = AxisOptions(self.config.ylabel, self.config.ylim, is_log=is_log)
        averaged = "last evaluation" if self._x_key else ""
        available = max(one.count_averaged(metric) for by_x in self._results.values() for one in by_x.values())
        if (last := min(available, Measure(self.runs, metric, self.config.smooth).last)) > 1:
            averaged = f"mean of the last {last} evaluations"
        if is_estimate(self.runs.define(metric)):
            averaged = Measure(self.runs, metric, self.config.smooth).description if self._x_key else AVERAGED
            averaged = averaged.removeprefix("as the ")
        notes = self._describe_stand_ins(metric, {label for subplot in subplots for label in subplot.curves})
        places = (((*at, x), results) for at, by_x in self._results.items() for x, results in by_x.items())
        notes += list_time_caveats(self.runs, self.config.x)
        notes += list_chart_caveats({", ".join(filter(None, at)): results for at, results in places}, metric)
        quantity = self.runs.get_title(metric)
        return [
            replace(subplot, x=self._x_options, quantity=quantity, y=y, averaged=averaged, notes=notes)
            for subplot in subplots
        ]

    def _describe_stand_ins(self, metric: str, drawn: set[str]) -> tuple[str, ...]:
        labels: dict[str, set[str]] = {}
        for label, results in self._repeats:
            if label in drawn and (data := results.groups[label][0].describe_stand_in(metric)):
                labels.setdefault(data, set()).add(label)
        return tuple(f"{', '.join(sorted(names))}: personal models on {data}" for data, names in labels.items())

    def _compute_mean_curve(self, by_x: Mapping[str, Results], label: str, metric: str) -> ConfidenceBand:
        results = by_x[""]
        if self.config.x != ROUND:
            placed = results.read_curves(get_metric_for_axis(self.config.x), label, drawn=True)
            results = replace(results, groups={label: [results.drawn[label][seed] for seed in placed]})
        band = results.compute_band(metric, label, self.band, MAX_POINTS, smooth=True)
        return replace(
            band, rounds=locate_rounds(self.runs, results.drawn[label].values(), [self.config.x], band.rounds)
        )

    def _compute_final_values(self, by_x: Mapping[str, Results], label: str, metric: str) -> ConfidenceBand:
        """Return the final values of a table's row as a curve over the setting on the x axis."""
        ticks = self._x_options.ticks or {}
        measure = Measure(self.runs, metric, self.config.smooth)
        by_seed: dict[int, Any] = defaultdict(lambda: np.full(len(ticks), np.nan))
        for index, value in enumerate(ticks.values()):
            if value not in by_x:
                continue
            for seed, run in by_x[value].drawn.get(label, {}).items():
                by_seed[seed][index] = measure.read(run).value
        return compute_band_at(np.array([*ticks]), by_seed.values(), self.band)
