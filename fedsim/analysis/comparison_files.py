"""The output files of a comparison: CSV, JSON, a PNG, an HTML report, and a figure and tables for a paper."""

from __future__ import annotations

import json

from fedsim.analysis import paper_figure, paper_table
from fedsim.analysis.comparison import Comparison, build_remarks_table, build_tables
from fedsim.analysis.figures import draw
from fedsim.analysis.page.page import PageSection, page
from fedsim.analysis.tuned import CSV as TUNING
from fedsim.metrics.csv_text import escape_text_cells
from fedsim.metrics.event_json import to_json_types
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

TABLE, RESULT, PICTURE, PAGE = "comparison.csv", "comparison.json", "comparison.png", "comparison.html"
FIGURE = "comparison.pdf"
LIBRARIES = ("pandas", "scipy.stats", "matplotlib.backends.backend_pdf")
"""The libraries that `write` imports. Importing them takes as long as writing, so callers may preload them."""


def write(found: Comparison) -> None:
    """Write all output files into the comparison's folder."""
    atomic_write(found.folder / TABLE, escape_text_cells(found.table.reset_index()).to_csv(index=False).encode())
    if found.tuning is not None:
        atomic_write(found.folder / TUNING, escape_text_cells(found.tuning.frame).to_csv(index=False).encode())
    content = json.dumps(to_json_types(found.as_json()), indent=2, allow_nan=False)
    atomic_write(found.folder / RESULT, f"{content}\n".encode())
    title = escape_control_characters(found.name)
    atomic_write(found.folder / PICTURE, draw(title, found.panels))
    about = build_remarks_table(found)
    sections = map(PageSection.from_table, [*build_tables(found), *([] if about is None else [about])])
    atomic_write(found.folder / PAGE, page(found.name, found.panels, [*sections]).encode())
    atomic_write(found.folder / paper_table.TEX, paper_table.as_tex(found).encode())
    atomic_write(found.folder / paper_table.MARKDOWN, paper_table.as_markdown(found).encode())
    atomic_write(found.folder / paper_table.CSV, paper_table.as_csv(found).encode())
    if found.panels:
        atomic_write(found.folder / FIGURE, paper_figure.render_vector_figure(title, found.panels, "pdf"))
