"""Plot the metrics of stored runs as `fedsim figure` does: one curve per strategy, with a band over seeds."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Literal

from fedsim.analysis import paper_figure
from fedsim.analysis.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.curves.x_axis import get_metric_for_axis, replace_rounds_axis_with_metric
from fedsim.analysis.figures import MetricSubplot, render_panels_png
from fedsim.analysis.frames import describe_stored_run, open_database_for_reading
from fedsim.analysis.page import page
from fedsim.analysis.run_grouping import (
    RunGroupingMetadata,
    SameScenarioRunGroup,
    describe_excluded_runs,
    find_common_scenario_name,
    flatten_yaml,
    group_runs_by_scenario,
)
from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.metrics.registry import MAIN_METRICS, get_display_name, get_metric_bounds
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.scenario.figure import ROUND, Figure
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import RunMetricKey, Series, list_metric_names, read_metric_curves
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

FigureFormat = Literal["pdf", "svg", "png", "html"]
FIGURE_FORMATS: tuple[FigureFormat, ...] = ("pdf", "svg", "png", "html")
log = logging.getLogger(__name__)
FIGURE_FILE = "figure.pdf"
MAX_POINTS = 400
"""The maximum number of points in a curve."""


@dataclass(frozen=True)
class MetricCurvesFigure:
    """A figure of metric curves for runs in the results database. `config` sets its metrics, x axis and subplots."""

    store: Store
    rows: tuple[RunRow, ...]
    config: Figure

    @cached_property
    def title(self) -> str:
        """The figure's title: the scenario name that the runs share, or else the number of runs."""
        return find_common_scenario_name(row.name for row in self.rows) or f"{len(self.rows)} runs"

    @property
    def _x_axis_metric(self) -> str:
        return get_metric_for_axis(self.config.x)

    @cached_property
    def metrics(self) -> tuple[str, ...]:
        """The names of the metrics to plot. Raises ScenarioError if none of the runs has a requested metric."""
        available = sorted({name for row in self.rows for name in list_metric_names(self.store, row.run)})
        wanted = [("--y", name) for name in self.config.y or ()] + [("--x", self._x_axis_metric)] * (
            self.config.x != ROUND
        )
        problems = [
            f"{key}: these runs have no metric {name}{did_you_mean(name, available)}"
            for key, name in wanted
            if name not in available
        ]
        if problems:
            raise ScenarioError("\n".join(problems))
        if self.config.y is not None:
            return self.config.y
        first = next((name for name in MAIN_METRICS if name in available), None)
        if first is None:
            raise ScenarioError(f"--y: choose a metric to plot; the runs have {', '.join(available) or 'none yet'}")
        return (first,)

    @cached_property
    def metric_curves_by_run(self) -> Mapping[RunMetricKey, Series]:
        """The (rounds, values) arrays to plot, read from the results database, by (run id, metric)."""
        wanted = {*self.metrics, self._x_axis_metric} - {ROUND}
        return read_metric_curves(self.store, {(row.run, metric): -1 for row in self.rows for metric in wanted})

    def _split_runs_by_panel(self) -> Iterator[tuple[str, list[RunGroupingMetadata]]]:
        """Yield the caption and the runs of each subplot in a figure.

        The option `--panels` names a scenario key, such as `client.lr`, and each value of that key gets its own
        subplot. Without this option, one subplot shows all runs.
        """
        ordered = sorted(self.rows, key=lambda row: row.started)
        names = [row.name.removeprefix(f"{self.title}: ") for row in ordered]
        runs = [describe_stored_run(row, name) for name, row in zip(names, ordered, strict=True)]
        key = self.config.panels
        if key is None:
            yield "", runs
            return
        settings = {item.run: flatten_yaml(item.scenario) for item in runs}
        known = {name for item in settings.values() for name in item}
        if key not in known:
            raise ScenarioError(f"--panels: these runs' scenarios have no key {key}{did_you_mean(key, known)}")
        for value in dict.fromkeys(settings[item.run].get(key, "null") for item in runs):
            yield (
                f"{key.rpartition('.')[2]} {value}",
                [run for run in runs if settings[run.run].get(key, "null") == value],
            )

    @property
    def excluded_runs_note(self) -> str:
        """A note on the failed, unfinished or repeated runs that the curves omit, or an empty string."""
        return describe_excluded_runs(
            group
            for _, runs in self._split_runs_by_panel()
            for group in group_runs_by_scenario(runs)
            if group.successful_run_ids
        )

    @cached_property
    def panels(self) -> list[MetricSubplot]:
        """The subplots: one for each metric and each value of the scenario key given with `--panels`."""
        subplots = []
        for caption, runs in self._split_runs_by_panel():
            groups = group_runs_by_scenario(runs)
            for metric in self.metrics:
                curves = {group.label: self._compute_mean_curve(group, metric) for group in groups}
                curves = {label: curve for label, curve in curves.items() if len(curve.rounds)}
                title = ", ".join(filter(None, (get_display_name(metric), caption)))
                if curves:
                    subplots.append(MetricSubplot(title, curves, metric, x_axis=self.config.x))
        if not subplots:
            raise ScenarioError("the selected runs have no metric values to plot yet; wait for their first evaluation")
        return subplots

    def _compute_mean_curve(self, group: SameScenarioRunGroup, metric: str) -> ConfidenceBand:
        """Return a metric's mean curve and confidence band over the seeds of one scenario, on the chosen x axis."""
        wanted = {metric, self._x_axis_metric} - {ROUND}
        runs = [
            run
            for run in group.run_id_by_seed.values()
            if all((run, name) in self.metric_curves_by_run for name in wanted)
        ]
        band = compute_confidence_band(
            [self.metric_curves_by_run[run, metric] for run in runs],
            max_points=MAX_POINTS,
            is_finished=bool(group.successful_run_ids),
        )
        band = band.clip_to_range(*get_metric_bounds(metric))
        if self.config.x == ROUND:
            return band
        return replace_rounds_axis_with_metric(
            band, self.config.x, [self.metric_curves_by_run[run, self._x_axis_metric] for run in runs]
        )

    def render(self, kind: FigureFormat, only: MetricSubplot | None = None) -> bytes:
        """Return a figure of metric curves as PDF, SVG, PNG or HTML. PDF and SVG figures are sized for a paper.

        If `only` is given, just that subplot is drawn.
        """
        title, panels = escape_control_characters(self.title), self.panels if only is None else [only]
        if kind == "png":
            return render_panels_png(title, panels)
        if kind == "html":
            return page(self.title, panels).encode()
        return paper_figure.render_vector_figure(title, panels, kind, self.config.width)

    def render_panels(self, kind: FigureFormat) -> dict[str, bytes]:
        """Render each subplot of a figure as its own file, and return the contents by a name based on its title."""
        return {re.sub(r"\W+", "-", panel.title).strip("-"): self.render(kind, panel) for panel in self.panels}


def write_study_figure(folder: Path, runs: Iterable[RunResult], config: Figure) -> None:
    """Plot the metric curves of a comparison or sweep to figure.pdf. Log a warning if no run has a requested metric."""
    ids = [str(run.summary["run"]) for run in runs if "store" in run.summary]
    if ids:
        with open_database_for_reading(folder) as store:
            if rows := tuple(store.runs(ids)):
                try:
                    atomic_write(folder / FIGURE_FILE, MetricCurvesFigure(store, rows, config).render("pdf"))
                except ScenarioError as error:  # Training has finished, so this should not fail the command.
                    log.warning("%s was not written: %s", FIGURE_FILE, error)
