"""Publication figures in PDF or SVG, sized for a paper's column and with embedded fonts.

The same input gives the same bytes. The curves are distinguishable for color-blind readers and in grayscale.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from math import ceil
from textwrap import fill
from typing import TYPE_CHECKING, Any, Literal

from fedsim.analysis.figures import (
    COLORS,
    DASHES,
    ForestPlot,
    MetricSubplot,
    draw_curves,
    draw_forest_plot,
    list_curve_labels,
)
from fedsim.system.plot_style import STYLE

if TYPE_CHECKING:
    from matplotlib.axes import Axes

COLUMN_WIDTH, TEXT_WIDTH, PANEL_HEIGHT = 3.3, 6.75, 2.1
"""In inches: the column width and text width of a two-column paper, and the height of a panel."""
CHARACTER_WIDTH = 0.062
"""The width of a legend character, in inches."""
LABEL_WRAP_LENGTH = 28
"""Axis labels are wrapped at this many characters."""
MAX_PANELS_IN_COLUMN = 3
"""The maximum number of panels in one column. More panels use two columns and the full text width."""
_STYLE: dict[Any, Any] = STYLE | {
    "font.size": 7.5,
    "axes.labelsize": 7.5,
    "axes.linewidth": 0.6,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "xtick.major.size": 2.5,
    "ytick.major.size": 2.5,
    "pdf.fonttype": 42,  # embedded TrueType, as submission systems require
    "svg.fonttype": "path",  # Draw text as paths, so that no font needs to be installed.
    "svg.hashsalt": "fedsim",
}


def render_vector_figure(
    title: str,
    panels: Sequence[MetricSubplot | ForestPlot],
    kind: Literal["pdf", "svg"],
    width: Literal["column", "text"] | None = None,
) -> bytes:
    """Return a PDF or SVG figure for a paper, with the given subplots and one shared legend.

    The title goes only into the file's metadata, since a paper has captions. If `width` is None, a figure with up to
    three subplots is one column wide, and a larger figure is as wide as the page's text.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    assert panels, "a figure needs at least one panel"
    labels = list_curve_labels(panels)
    wide = len(panels) > MAX_PANELS_IN_COLUMN if width is None else width == "text"
    columns = min(len(panels), 3 if len(panels) % 3 == 0 and width else 2) if wide else 1
    rows = ceil(len(panels) / columns)
    inches = TEXT_WIDTH if wide else COLUMN_WIDTH
    legend_columns = max(
        1, min(8 if wide else 4, len(labels), int(inches / (0.5 + CHARACTER_WIDTH * max(map(len, labels), default=1))))
    )
    legend = 0.15 * ceil(len(labels) / legend_columns) + 0.08
    height = PANEL_HEIGHT * rows + legend
    with rc_context(_STYLE):
        figure = Figure(figsize=(inches, height))
        figure.set_layout_engine("constrained", w_pad=0.03, h_pad=0.04, rect=(0, 0, 1, 1 - legend / height))
        lines = [
            Line2D([], [], color=COLORS[k % len(COLORS)], ls=DASHES[k % len(DASHES)], lw=1.2)
            for k in range(len(labels))
        ]
        figure.legend(
            lines, labels, loc="upper center", ncols=legend_columns, handlelength=2.4, columnspacing=1.2, borderpad=0.1
        )
        for index, panel in enumerate(panels):
            _draw_panel(figure.add_subplot(rows, columns, index + 1), panel, labels)
        file = io.BytesIO()
        # Omit the date, so that the output is reproducible.
        metadata: dict[str, Any] = {"CreationDate": None} if kind == "pdf" else {"Date": None}
        figure.savefig(file, format=kind, metadata=metadata | {"Title": title})
    return file.getvalue()


def _draw_panel(axes: Axes, panel: MetricSubplot | ForestPlot, labels: Sequence[str]) -> None:
    if isinstance(panel, MetricSubplot):
        draw_curves(axes, panel, labels, scale=0.7)
        axes.set_ylabel(fill(f"{panel.title} ({panel.unit})" if panel.unit else panel.title, LABEL_WRAP_LENGTH))
    else:
        draw_forest_plot(axes, panel, labels, scale=0.7)
        axes.set_xlabel(fill(panel.title, 2 * LABEL_WRAP_LENGTH))
    axes.set_title("")
