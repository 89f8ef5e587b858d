"""Write the results of a strategy comparison as CSV, JSON, PNG and HTML, with a figure and tables for a paper."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Mapping
from html import escape
from pathlib import Path

from fedsim.analysis import paper_table
from fedsim.analysis.comparison import (
    Comparison,
    build_comparison_tables,
    build_failed_or_empty_runs_table,
    list_preparations,
)
from fedsim.analysis.pictures.tuning import PICTURE_FILE, draw_tuning
from fedsim.analysis.render import figures
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.tuning import TUNING_FILE as TUNING
from fedsim.analysis.views.chart import name_methods, render_panels_png
from fedsim.metrics.csv_escaping import escape_text_cells
from fedsim.metrics.event_json import to_json_types
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

CSV_FILE, JSON_FILE, PNG_FILE, HTML_FILE = "comparison.csv", "comparison.json", "comparison.png", "comparison.html"
PDF_FILE = "comparison.pdf"
REPORT_LIBRARIES = ("pandas", "scipy.stats", "matplotlib.backends.backend_pdf")
"""The libraries needed to write the files. Importing them takes as long as writing, so callers may preload them."""


def write_comparison_files(comparison: Comparison) -> None:
    """Write the tables, figures and HTML report of a strategy comparison into its output folder."""
    atomic_write(
        comparison.folder / CSV_FILE, escape_text_cells(comparison.table.reset_index()).to_csv(index=False).encode()
    )
    if comparison.tuning is not None:
        atomic_write(
            comparison.folder / TUNING, escape_text_cells(comparison.tuning.frame).to_csv(index=False).encode()
        )
    content = json.dumps(to_json_types(comparison.as_json()), indent=2, allow_nan=False)
    atomic_write(comparison.folder / JSON_FILE, f"{content}\n".encode())
    title = escape_control_characters(comparison.name)
    panels = name_methods(comparison.panels, comparison.paper_names, comparison.styles)
    atomic_write(comparison.folder / PNG_FILE, render_panels_png(title, panels))
    problems = build_failed_or_empty_runs_table(comparison)
    sections = map(
        HtmlReportSection.from_table, [*build_comparison_tables(comparison), *([] if problems is None else [problems])]
    )
    tuning = write_tuning_report(comparison.folder, {"": comparison})
    atomic_write(comparison.folder / HTML_FILE, page(comparison.name, panels, [*sections, *tuning]).encode())
    atomic_write(comparison.folder / paper_table.TEX_FILE, paper_table.format_comparison_as_latex(comparison).encode())
    atomic_write(
        comparison.folder / paper_table.MARKDOWN_FILE, paper_table.format_comparison_as_markdown(comparison).encode()
    )
    atomic_write(
        comparison.folder / paper_table.TABLE_CSV_FILE, paper_table.format_comparison_as_csv(comparison).encode()
    )
    if panels:
        atomic_write(comparison.folder / PDF_FILE, figures.render_vector_figure(title, panels, "pdf"))


def write_tuning_report(folder: Path, comparisons: Mapping[str, Comparison]) -> list[HtmlReportSection]:
    """Write the picture of the trials, and return the sections of a page that say how the methods were prepared."""
    prepared = list_preparations(comparisons)
    notes = "".join(f"<p>{escape(note)}</p>" for note in prepared.notes)
    if prepared.table is None:
        (folder / PICTURE_FILE).unlink(missing_ok=True)
        return [HtmlReportSection("Tuning", notes)] if notes else []
    searches, trials = {}, []
    for setting, comparison in comparisons.items():
        if (tuning := comparison.tuning) is not None:
            for label in tuning.best_settings_by_method:
                name = comparison.paper_names.get(label, label)
                searches[f"{name}, {setting}" if setting else name] = tuning, label
            if tuning.budget is not None or setting:
                table = HtmlReportSection.from_table(tuning.as_table())
                trials.append(HtmlReportSection(f"All trials {setting}".strip(), table.body, folded=True))
    picture = draw_tuning(searches)
    atomic_write(folder / PICTURE_FILE, picture)
    image = f'<img alt="The validation score of each trial" src="data:image/png;base64,{b64encode(picture).decode()}">'
    choices = HtmlReportSection.from_table(prepared.table)
    return [
        HtmlReportSection(choices.title, f'{choices.body}{notes}<div class="wide" tabindex="0">{image}</div>'),
        *trials,
    ]
