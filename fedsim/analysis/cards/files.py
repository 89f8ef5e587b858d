"""Read and write the output files of `fedsim reproduce`: the verdicts as JSON, an HTML report and the curves."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path
from typing import Any

from fedsim.analysis.cards.result import PaperReproductionResult
from fedsim.analysis.comparison import list_preparations
from fedsim.analysis.comparison_files import write_tuning_report
from fedsim.analysis.paper_table import escape_latex
from fedsim.analysis.render import figures
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.views.card import format_as_latex
from fedsim.analysis.views.chart import render_panels_png
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.metrics.event_json import to_json_types
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

JSON_FILE, HTML_FILE, PNG_FILE, SVG_FILE = "card.json", "report.html", "curves.png", "curves.svg"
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
    folder, title = result.folder, result.card.title
    content = json.dumps(
        to_json_types({KEY: CARD_FORMAT.version, **result.as_json()}), indent=1, ensure_ascii=False, allow_nan=False
    )
    atomic_write(folder / JSON_FILE, f"{content}\n".encode())
    prepared = list_preparations(result.comparisons)
    comments = "".join(f"% {escape_latex(line)}\n" for line in prepared.as_lines())
    atomic_write(folder / TEX_FILE, (comments + format_as_latex(result.summary_tables)).encode())
    tables = [result.provenance_table, *(table for table in result.tables if table != prepared.table)]
    command = f"<pre>fedsim reproduce {escape(result.name)}{' --quick' if result.quick else ''}</pre>"
    sections = [*map(HtmlReportSection.from_table, tables), *write_tuning_report(folder, result.comparisons)]
    sections += [HtmlReportSection.from_table(result.runs_table), HtmlReportSection("How to reproduce", command)]
    atomic_write(folder / HTML_FILE, page(title, result.panels, sections).encode())
    if result.panels:
        title = escape_control_characters(title)
        atomic_write(folder / PNG_FILE, render_panels_png(title, result.panels))
        atomic_write(folder / SVG_FILE, figures.render_vector_figure(title, result.panels, "svg"))
