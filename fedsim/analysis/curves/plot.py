"""Draw a `Figure` specification from stored runs: one curve per group of runs, with a band over seeds."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Literal

from fedsim.analysis import paper_figure
from fedsim.analysis.bands import ConfidenceBand, compute_band
from fedsim.analysis.curves.x_axis import find_source, replace_x_axis
from fedsim.analysis.figures import Panel, draw
from fedsim.analysis.frames import describe_stored_run, open_for_reading
from fedsim.analysis.grouping import (
    RunDescription,
    RunGroup,
    describe_excluded_runs,
    find_common_name,
    flatten_yaml,
    group_by_scenario,
)
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.page import page
from fedsim.core import ScenarioError
from fedsim.metrics.registry import HEADLINES, get_display_name, get_metric_bounds
from fedsim.plugins.suggestions import did_you_mean
from fedsim.scenario.figure import ROUND, Figure
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import Pair, Series, list_metric_names, read_series
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

Kind = Literal["pdf", "svg", "png", "html"]
KINDS: tuple[Kind, ...] = ("pdf", "svg", "png", "html")
log = logging.getLogger(__name__)
FIGURE_FILE = "figure.pdf"
MAX_POINTS = 400
"""The maximum number of points in a curve."""


@dataclass(frozen=True)
class CurveFigure:
    """A figure of metric curves for the stored runs in `rows`. `asked` holds the settings: metrics, axes, panels."""

    store: Store
    rows: tuple[RunRow, ...]
    asked: Figure

    @cached_property
    def title(self) -> str:
        """The runs' common scenario name, or the number of runs if they have none."""
        return find_common_name(row.name for row in self.rows) or f"{len(self.rows)} runs"

    @property
    def _x_source(self) -> str:
        return find_source(self.asked.x)

    @cached_property
    def metrics(self) -> tuple[str, ...]:
        """The metrics on the y axes. Raises ScenarioError for one that no run has."""
        there = sorted({name for row in self.rows for name in list_metric_names(self.store, row.run)})
        wanted = [("--y", name) for name in self.asked.y or ()] + [("--x", self._x_source)] * (self.asked.x != ROUND)
        lacking = [
            f"{key}: these runs have no metric {name}{did_you_mean(name, there)}"
            for key, name in wanted
            if name not in there
        ]
        if lacking:
            raise ScenarioError("\n".join(lacking))
        if self.asked.y is not None:
            return self.asked.y
        first = next((name for name in HEADLINES if name in there), None)
        if first is None:
            raise ScenarioError(f"--y: choose a metric; these runs have {', '.join(there) or 'none yet'}")
        return (first,)

    @cached_property
    def series_by_run(self) -> Mapping[Pair, Series]:
        """The measured (rounds, values) by run and metric."""
        wanted = {*self.metrics, self._x_source} - {ROUND}
        return read_series(self.store, {(row.run, metric): -1 for row in self.rows for metric in wanted})

    def _iterate_facets(self) -> Iterator[tuple[str, list[RunDescription]]]:
        """Yield each panel's caption and runs: all runs, or one set per value of the `panels` key."""
        ordered = sorted(self.rows, key=lambda row: row.started)
        names = [row.name.removeprefix(f"{self.title}: ") for row in ordered]
        abouts = [describe_stored_run(row, name) for name, row in zip(names, ordered, strict=True)]
        key = self.asked.panels
        if key is None:
            yield "", abouts
            return
        leaves = {one.run: flatten_yaml(one.scenario) for one in abouts}
        known = {name for one in leaves.values() for name in one}
        if key not in known:
            raise ScenarioError(f"--panels: these runs' scenarios have no key {key}{did_you_mean(key, known)}")
        for value in dict.fromkeys(leaves[one.run].get(key, "null") for one in abouts):
            yield f"{key.rpartition('.')[2]} {value}", [a for a in abouts if leaves[a.run].get(key, "null") == value]

    @property
    def not_counted(self) -> str:
        """A description of the runs that are excluded from the curves, or an empty string."""
        return describe_excluded_runs(
            group for _, abouts in self._iterate_facets() for group in group_by_scenario(abouts) if group.results
        )

    @cached_property
    def panels(self) -> list[Panel]:
        """The plots: one for each metric and each value of the scenario key that splits the runs (`--panels`)."""
        made = []
        for word, abouts in self._iterate_facets():
            together = group_by_scenario(abouts)
            for metric in self.metrics:
                curves = {group.label: self._compute_curve(group, metric) for group in together}
                curves = {label: curve for label, curve in curves.items() if len(curve.rounds)}
                title = ", ".join(filter(None, (get_display_name(metric), word)))
                if curves:
                    made.append(Panel(title, curves, metric, over=self.asked.x))
        if not made:
            raise ScenarioError("these runs have no values to plot yet")
        return made

    def _compute_curve(self, group: RunGroup, metric: str) -> ConfidenceBand:
        """Return a group's band for a metric. The x values are rounds, or the x metric's mean over seeds."""
        wanted = {metric, self._x_source} - {ROUND}
        runs = [run for run in group.by_seed.values() if all((run, one) in self.series_by_run for one in wanted)]
        found = compute_band(
            [self.series_by_run[run, metric] for run in runs], places=MAX_POINTS, ended=bool(group.results)
        )
        found = found.clip_to_range(*get_metric_bounds(metric))
        if self.asked.x == ROUND:
            return found
        return replace_x_axis(found, self.asked.x, [self.series_by_run[run, self._x_source] for run in runs])

    def render(self, kind: Kind, only: Panel | None = None) -> bytes:
        """Render the figure, or the panel `only`, in the format `kind`. PDF and SVG are sized for a paper."""
        title, panels = escape_control_characters(self.title), self.panels if only is None else [only]
        if kind == "png":
            return draw(title, panels)
        if kind == "html":
            return page(self.title, panels).encode()
        return paper_figure.render_vector_figure(title, panels, kind, self.asked.width)

    def render_panels(self, kind: Kind) -> dict[str, bytes]:
        """Render each panel separately. The keys are suitable as file names."""
        return {re.sub(r"\W+", "-", panel.title).strip("-"): self.render(kind, panel) for panel in self.panels}


def write_study_figure(folder: Path, runs: Iterable[RunResult], asked: Figure) -> None:
    """Write figure.pdf for the runs of a comparison or sweep. Logs a warning if they lack a requested metric."""
    ids = [str(one.summary["run"]) for one in runs if "store" in one.summary]
    if ids:
        with open_for_reading(folder) as opened:
            if rows := tuple(opened.runs(ids)):
                try:
                    atomic_write(folder / FIGURE_FILE, CurveFigure(opened, rows, asked).render("pdf"))
                except ScenarioError as error:  # Training has finished, so this should not fail the command.
                    log.warning("%s was not written: %s", FIGURE_FILE, error)
