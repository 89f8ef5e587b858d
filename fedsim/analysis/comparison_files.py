"""Write the results of a strategy comparison as CSV, JSON, PNG and HTML, with a figure and tables for a paper."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from html import escape
from pathlib import Path

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render import figures
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_csv
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.target_files import write_target_files
from fedsim.analysis.tuning import TUNING_FILE, GridSearchResults, chart_tuning
from fedsim.analysis.views.chart import TileMap, drop_notes, move_titles_to_axes, name_methods
from fedsim.analysis.views.classes import TITLE, chart_study_classes
from fedsim.analysis.views.comparison import (
    build_answer,
    build_comparison_panels,
    build_details,
    build_paper_frame,
    build_paper_table,
    list_bold,
    select_main_panels,
)
from fedsim.analysis.views.deployment import describe_deployments
from fedsim.analysis.views.table import split_columns
from fedsim.analysis.views.tuning import build_trials_table
from fedsim.metrics.event_json import to_json_types
from fedsim.run_folder.discovery import is_study
from fedsim.system.owned_files import write_outputs

CSV_FILE = "comparison.csv"
JSON_FILE = "comparison.json"
PNG_FILE = "comparison.png"
HTML_FILE = "comparison.html"
PDF_FILE = "comparison.pdf"
PICTURE_FILE = "tuning.png"
TEX_FILE = "table.tex"
MARKDOWN_FILE = "table.md"
TABLE_CSV_FILE = "table.csv"
REPORT_LIBRARIES = (
    "pandas",
    "scipy.stats",
    "matplotlib.backends.backend_pdf",
    "fedsim.analysis.render.layout",
    "fedsim.analysis.report_imports",
)
"""The libraries needed to write the files. Importing them takes as long as writing, so callers may preload them."""


def write_comparison_files(comparison: Comparison) -> None:
    """Write the tables, figures and HTML report of a strategy comparison into its output folder."""
    paper = build_paper_table(comparison)
    tables = {
        CSV_FILE: render_csv(comparison.table.reset_index().assign(**comparison._last_columns)),
        JSON_FILE: json.dumps(to_json_types(comparison.as_json()), indent=2, allow_nan=False) + "\n",
        TEX_FILE: render_latex(*split_columns(paper, most=4), caption=True),
        MARKDOWN_FILE: render_markdown(paper),
        TABLE_CSV_FILE: render_csv(
            build_paper_frame(comparison).assign(**comparison._last_columns, **list_bold(comparison))
        ),
    }
    if comparison.tuning is not None:
        tables[TUNING_FILE] = render_csv(comparison.tuning.frame)
    write_outputs(comparison.folder, tables)
    title = comparison.name
    panels = name_methods(comparison.panels, comparison._results.methods)
    sections = [*map(HtmlReportSection.from_table, [build_answer(comparison), *build_details(comparison)])]
    sections[0] = replace(sections[0], leads=True)
    # The costs of a setting are in the files of its whole study.
    if is_study(str(comparison.folder)):
        sections[1:1] = write_target_files(comparison.folder, title, comparison._costs)
    if plots := chart_study_classes(comparison._results):
        picture = render_panels_png("", plots, len(plots))
        sections.append(HtmlReportSection.from_picture(TITLE, "The recall of each class", picture))
    sections += write_tuning_report(comparison.folder, {"": comparison})
    if deployments := describe_deployments(comparison):
        blocks = (f"<h3>{escape(name)}</h3><pre>{escape(code)}</pre>" for name, code in deployments.items())
        sections.append(HtmlReportSection("Deploy with Flower", "".join(blocks)))
    shown = select_main_panels(panels)
    picture = render_panels_png("", move_titles_to_axes(drop_notes(shown)))
    # The page's only intervals are those that decide, so its bands show the range of the seeds.
    charts = name_methods(build_comparison_panels(comparison, "range"), comparison._results.methods)
    write_outputs(comparison.folder, {HTML_FILE: page(title, charts, sections), PNG_FILE: picture})
    if shown:
        figures.write_figure(comparison.folder / PDF_FILE, figures.render_vector_figure(title, shown, "pdf"), shown)


def write_tuning_report(folder: Path, comparisons: Mapping[str, Comparison]) -> list[HtmlReportSection]:
    """Write the picture of the trials, and return the sections of a page that show them."""
    searches = {}
    trials = []
    for setting, comparison in comparisons.items():
        if (tuning := comparison.tuning) is not None:
            for label in tuning.best_settings_by_method:
                searches[add_setting(comparison._results.methods[label].name, setting)] = tuning.of_method(label), label
            if tuning.budget is not None or setting:
                table = build_trials_table(tuning, comparison._results).as_html()
                trials.append(HtmlReportSection(f"All trials {setting}".strip(), table, folded=True))
    if not searches:
        write_outputs(folder, {PICTURE_FILE: None})
        return []
    picture = draw_tuning(searches)
    write_outputs(folder, {PICTURE_FILE: picture})
    return [HtmlReportSection.from_picture("Trials", "The validation score of each trial", picture), *trials]


def write_tuning_files(folder: Path, tuning: GridSearchResults, *, is_interrupted: bool = False) -> None:
    """Write the table and the picture of a setting's trials. An interrupted tuning has picked nothing yet."""
    frame = tuning.frame
    if is_interrupted:
        frame = frame.assign(picked=False, edge=False)
    searches = {
        tuning._name_method(label): (tuning.of_method(label), label) for label in tuning.best_settings_by_method
    }
    picture = draw_tuning(
        searches, "Tuning was interrupted, so each choice is only the leader so far" if is_interrupted else ""
    )
    folder.mkdir(parents=True, exist_ok=True)
    write_outputs(folder, {TUNING_FILE: render_csv(frame), PICTURE_FILE: picture})


def draw_tuning(searches: Mapping[str, tuple[GridSearchResults, str]], title: str = "") -> bytes:
    """Return a PNG with a panel for each (results, method's label), by title."""
    charts = [chart_tuning(name, *search) for name, search in searches.items()]
    return _draw_once(title, _Charts(repr(charts), charts))


@dataclass(frozen=True)
class _Charts:
    key: str
    charts: Sequence[TileMap] = field(compare=False)


# A study draws its trials when tuning ends, and needs the same picture for its report.
@lru_cache(maxsize=32)
def _draw_once(title: str, charts: _Charts) -> bytes:
    return figures.render_panels_png(title, charts.charts)
