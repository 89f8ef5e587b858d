"""The output files of a phase map: a table of errors, a table of validation runs, and the figure as PNG and PDF."""

from __future__ import annotations

from fedsim.analysis.phase.map import PhaseMap
from fedsim.analysis.render.text import render_csv
from fedsim.analysis.views.phase import chart_phase_map
from fedsim.system.owned_files import write_outputs

CSV_FILE = "phase.csv"
BORDERS_FILE = "borders.csv"
PNG_FILE = "phase.png"
PDF_FILE = "phase.pdf"


def write_phase_diagram_files(phase_map: PhaseMap) -> None:
    """Write the CSV tables and the PNG and PDF figures of `fedsim phase` into its output folder."""
    table = phase_map.table
    if phase_map._doubts:
        table["unreliable"] = "; ".join(phase_map._doubts)
    write_outputs(phase_map.folder, {CSV_FILE: render_csv(table), BORDERS_FILE: render_csv(phase_map.borders)})
    write_outputs(phase_map.folder, {name: render_phase_map(phase_map, name[-3:]) for name in (PNG_FILE, PDF_FILE)})


def render_phase_map(phase_map: PhaseMap, kind: str) -> bytes:
    """Return the chart of a phase map as a PNG or PDF."""
    from fedsim.analysis.render.layout import draw_screen_figure, save_figure

    width = max(5.6, 0.62 * len(phase_map.x.values) + 1.2)
    return save_figure(
        draw_screen_figure(phase_map.name, [chart_phase_map(phase_map)], width=width), kind, phase_map.name
    )
