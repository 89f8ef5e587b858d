"""The output files of a phase map: a table of errors, a table of validation runs, and the figure as PNG and PDF."""

from __future__ import annotations

from fedsim.analysis.phase.map import PhaseMap
from fedsim.analysis.phase.picture import draw
from fedsim.metrics.csv_text import escape_text_cells
from fedsim.system.files import atomic_write

TABLE, BORDERS, PICTURE, FIGURE = "phase.csv", "borders.csv", "phase.png", "phase.pdf"


def write(found: PhaseMap) -> None:
    """Write the tables and figures into the map's folder."""
    atomic_write(found.folder / TABLE, escape_text_cells(found.table).to_csv(index=False).encode())
    atomic_write(found.folder / BORDERS, escape_text_cells(found.borders).to_csv(index=False).encode())
    atomic_write(found.folder / PICTURE, draw(found, "png"))
    atomic_write(found.folder / FIGURE, draw(found, "pdf"))
