"""The result of a comparison in several settings, and its main table and figure."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.analysis.comparison import ANSWER_WIDTH, Comparison
from fedsim.analysis.comparison_files import MARKDOWN_FILE, TABLE_CSV_FILE, TEX_FILE
from fedsim.analysis.publish import FORMATS, draw_figure, write_study_figure
from fedsim.analysis.render.text import render_text, wrap_line
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.facts import rank_notes
from fedsim.analysis.results.main_table import MainTable, TableOptions, build_table
from fedsim.analysis.results.run_set import METHOD, RunSet, is_fraction
from fedsim.analysis.results.run_sources import read_run_folders
from fedsim.analysis.results.target_costs import TargetCosts
from fedsim.analysis.target_files import write_target_files
from fedsim.analysis.views.curves import MetricCurvesFigure
from fedsim.analysis.views.label_shift import describe_label_shift
from fedsim.analysis.views.main_table import tabulate, to_frame
from fedsim.analysis.views.table import fit_notes
from fedsim.core import ScenarioError
from fedsim.scenario.figure import Figure
from fedsim.store.database import RunRow
from fedsim.system.owned_files import write_outputs
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    import matplotlib.figure
    import pandas as pd

log = logging.getLogger(__name__)
SETTINGS_FOLDER = "settings"
"""The subfolder with the paired differences and the report of each setting."""


@dataclass(frozen=True)
class ComparisonGrid:
    """The result of `fedsim.compare` with `across`: a `Comparison` for each setting.

    `table` is the main table, as `fedsim.table` returns it, and `plot()` draws a panel for each setting.

    Attributes
    ----------
    name, folder : the name of the study and the folder with its runs and files.
    comparisons : the comparison in each setting, by a text such as "data.partition.alpha=0.1".
    figure : the scenario's `figure:` section, if it has one.

    Examples
    --------
    ::

        study = fedsim.compare("scenario.yaml", ["fedavg", "scaffold"], across={"data.partition.alpha": [0.1, 1]})
        study.comparisons["data.partition.alpha=0.1"].table
    """

    name: str
    folder: Path
    comparisons: Mapping[str, Comparison]
    figure: Figure | None = None

    @property
    def entries(self) -> list[ComparedRun]:
        """The runs of all settings."""
        return [entry for comparison in self.comparisons.values() for entry in comparison.entries]

    @property
    def failed(self) -> list[ComparedRun]:
        """The runs that failed or diverged."""
        return [entry for entry in self.entries if entry.outcome.exit_code]

    @property
    def exit_code(self) -> int:
        """0 if all runs succeeded, otherwise their highest exit code."""
        return max(comparison.exit_code for comparison in self.comparisons.values())

    @property
    def table(self) -> pd.DataFrame:
        """The main metric's mean and standard deviation, with methods in rows and settings in columns."""
        return to_frame(self._main_table)

    def plot(self) -> matplotlib.figure.Figure:
        """Return a Matplotlib figure with the learning curves of each setting."""
        rows = self._read_own_runs() or [run.row for run in self._runs.runs]
        return draw_figure(MetricCurvesFigure(None, tuple(rows), self._figure_options))

    def __repr__(self) -> str:
        return f"ComparisonGrid({self.name}: {len(self.comparisons)} settings; {self.folder})"

    def __str__(self) -> str:
        return "\n".join([format_grid_as_text(self) or repr(self), *self._state_label_shift()])

    def _state_label_shift(self) -> list[str]:
        try:
            text = describe_label_shift(self._main_table.settings)
        except ScenarioError:
            return []
        return wrap_line(escape_control_characters(text), ANSWER_WIDTH, "  ")

    def _repr_html_(self) -> str | None:
        try:
            return tabulate(self._main_table).as_html()
        except ScenarioError:
            return None

    def _read_own_runs(self) -> list[RunRow] | None:
        parts = [comparison._read_own_runs() for comparison in self.comparisons.values()]
        return None if None in parts else [row for rows in parts for row in rows or ()]

    @cached_property
    def _runs(self) -> RunSet:
        return RunSet(None, read_run_folders(entry.outcome.folder for entry in self.entries))

    @cached_property
    def _metric(self) -> str:
        return self._runs.find_main_metric("--metric")

    @cached_property
    def _costs(self) -> TargetCosts | None:
        target = next(iter(self.comparisons.values())).requested_target
        if target is None:
            return None
        return TargetCosts({setting: one._results for setting, one in self.comparisons.items()}, target)

    @cached_property
    def _main_table(self) -> MainTable:
        last = next(iter(self.comparisons.values())).last
        options = TableOptions(metrics=[self._metric], last=last, percent=is_fraction(self._runs, self._metric, [2.0]))
        return build_table(self._runs, replace(options, bold="unbeaten", caption=True))

    @property
    def _figure_options(self) -> Figure:
        if self.figure is not None:
            return replace(self.figure, band=self.figure.band or "sd")
        table = self._main_table.options
        return Figure(y=(self._metric,), band="sd", percent=table.percent, smooth=table.last)


def write_grid_files(grid: ComparisonGrid) -> None:
    """Write a study's main table and figure into its folder."""
    write_target_files(grid.folder, grid.name, grid._costs)
    try:
        table = grid._main_table
    except ScenarioError as error:  # Every run has failed, which the command reports.
        log.warning("%s was not written: %s", TEX_FILE, error)
        return
    kinds = {TEX_FILE: "latex", MARKDOWN_FILE: "markdown", TABLE_CSV_FILE: "csv"}
    write_outputs(grid.folder, {name: FORMATS[kind](table) for name, kind in kinds.items()})
    write_study_figure(grid.folder, [entry.outcome for entry in grid.entries], grid._figure_options)


def format_grid_as_text(grid: ComparisonGrid, *, details: bool = False) -> str:
    """Return what tuning chose and the main table for a terminal, or an empty string if no run has a result."""
    try:
        main = grid._main_table
    except ScenarioError:
        return ""
    table = tabulate(main)
    # Numbers must not wrap, so the settings move to the rows if they need more room, and then the methods too.
    for rows, columns in ((main.column_keys, [METHOD]), ([*main.column_keys, METHOD], [])):
        body = render_text(replace(table, title="", notes=(), appendix=None)).splitlines()
        if max(map(len, body)) + 2 > ANSWER_WIDTH:
            table = tabulate(build_table(grid._runs, replace(main.options, rows=rows, columns=columns)))
    if not details:
        caveats = fit_notes(*rank_notes(main.settings, grid._metric), ANSWER_WIDTH)
        table = replace(table, notes=(*(note for note in table.notes if note not in main.caveats), *caveats))
    parts = filter(None, (table.appendix, replace(table, appendix=None)))
    return "\n\n".join(render_text(part, ANSWER_WIDTH, wraps_names=False) for part in parts)
