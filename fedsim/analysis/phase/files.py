"""The output files of a phase map: a table of errors, a table of validation runs, and the figure as PNG and PDF."""

from __future__ import annotations

from fedsim.analysis.phase.map import PhaseMap
from fedsim.analysis.phase.picture import render_phase_map
from fedsim.metrics.csv_escaping import escape_text_cells
from fedsim.system.files import atomic_write

CSV_FILE, BORDERS_FILE, PNG_FILE, PDF_FILE = "phase.csv", "borders.csv", "phase.png", "phase.pdf"


def write_phase_diagram_files(phase_map: PhaseMap) -> None:
    """Write the CSV tables and the PNG and PDF figures of `fedsim phase` into its output folder."""
    atomic_write(phase_map.folder / CSV_FILE, escape_text_cells(phase_map.table).to_csv(index=False).encode())
    atomic_write(phase_map.folder / BORDERS_FILE, escape_text_cells(phase_map.borders).to_csv(index=False).encode())
    atomic_write(phase_map.folder / PNG_FILE, render_phase_map(phase_map, "png"))
    atomic_write(phase_map.folder / PDF_FILE, render_phase_map(phase_map, "pdf"))
