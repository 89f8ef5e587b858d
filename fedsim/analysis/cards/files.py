"""Read and write the output files of `fedsim reproduce`: the verdicts as JSON, an HTML report and the curves."""

from __future__ import annotations

import json
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

from fedsim.analysis.cards.result import PaperReproductionResult
from fedsim.analysis.comparison_files import write_tuning_report
from fedsim.analysis.render import figures
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.results.facts import GENERAL, list_caveats
from fedsim.analysis.results.target_costs import TargetCosts
from fedsim.analysis.target_files import write_target_files
from fedsim.analysis.views.card import stack_for_paper
from fedsim.analysis.views.chart import drop_notes, name_methods
from fedsim.analysis.views.comparison import select_main_panels
from fedsim.analysis.views.tuning import build_choices_table
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.metrics.event_json import to_json_types
from fedsim.system.json_records import format_json_records
from fedsim.system.owned_files import write_outputs

JSON_FILE = "card.json"
HTML_FILE = "report.html"
PNG_FILE = "curves.png"
SVG_FILE = "curves.svg"
TEX_FILE = "card.tex"
CARD_FORMAT = VersionedFormat("card result")


def read_card_json(folder: Path) -> dict[str, Any]:
    """Read the card.json that `fedsim reproduce` wrote into a folder, and convert it to the current format.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote the file.
    OSError, ValueError : the file is missing or damaged.
    """
    return CARD_FORMAT.upgrade(dict(json.loads((folder / JSON_FILE).read_bytes())), folder / JSON_FILE)


def write_paper_reproduction_files(result: PaperReproductionResult) -> None:
    """Write the results of reproducing a paper's experiment: card.json, report.html, and the curves as PNG and SVG."""
    folder = result.folder
    title = result.card.title
    content = format_json_records(to_json_types({KEY: CARD_FORMAT.version, **result.as_json()}))
    notes = list_caveats(result.results, *result.card.shown_columns, GENERAL)
    if paper := stack_for_paper(result.summary_tables):
        paper[0] = replace(paper[0], notes=notes, appendix=build_choices_table(result.results))
    write_outputs(folder, {JSON_FILE: content, TEX_FILE: render_latex(*paper, caption=True)})
    tables = [replace(result.provenance_table, notes=list_caveats(result.results, GENERAL)), *result.tables]
    command = f"<pre>fedsim reproduce {escape(result.name)}{' --quick' if result.quick else ''}</pre>"
    sections = [*map(HtmlReportSection.from_table, tables), *write_tuning_report(folder, result.comparisons)]
    sections += [HtmlReportSection.from_table(result.runs_table), HtmlReportSection("How to reproduce", command)]
    sections += [replace(HtmlReportSection.from_table(table), leads=True) for table in result.verdict_tables]
    target = result.comparison.requested_target
    sections += write_target_files(folder, title, None if target is None else TargetCosts(result.results, target))
    panels = name_methods(result.panels, result.comparison._results.methods)
    write_outputs(folder, {HTML_FILE: page(title, panels, sections)})
    if "" in result.comparisons:
        panels = select_main_panels(panels)
    if panels:
        write_outputs(folder, {PNG_FILE: render_panels_png(title, drop_notes(panels))})
        figures.write_figure(folder / SVG_FILE, figures.render_vector_figure(title, panels, "svg"), panels)
