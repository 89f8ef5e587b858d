"""Publication figures in PDF or SVG, sized for a paper's column and with embedded fonts.

The same input gives the same bytes. The curves are distinguishable for color-blind readers and in grayscale.
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from math import ceil
from textwrap import fill
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedsim.analysis.render.palette import get_line_style
from fedsim.analysis.views.chart import (
    Chart,
    ForestPlot,
    MetricSubplot,
    collect_styles,
    describe_panel_bands,
    draw_curves,
    draw_forest_plot,
    share_axes,
)
from fedsim.metrics.registry import get_display_name
from fedsim.system.plot_style import STYLE

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLUMN_WIDTH, TEXT_WIDTH, PANEL_HEIGHT = 3.3, 6.75, 2.1
"""In inches: the column width and text width of a two-column paper, and the height of a panel."""
SETTING_HEIGHT = 1.45
"""The height of a panel that stands beside those of other settings, in inches."""
CHARACTER_WIDTH, SMALL_CHARACTER_WIDTH = 0.062, 0.046
"""The width of a character in a title and in the caption, in inches."""
LEGEND_POINTS = 6.5
LABEL_WRAP_LENGTH = 28
"""Axis labels are wrapped at this many characters."""
MAX_PANELS_IN_COLUMN = 3
"""The maximum number of panels in one column. More panels use two columns and the full text width."""
_STYLE: dict[Any, Any] = STYLE | {
    "font.size": 7.5,
    "axes.labelsize": 7.5,
    "axes.titlesize": 7.5,
    "axes.titleweight": "normal",
    "axes.titlelocation": "center",
    "axes.titlepad": 3,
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
    panels: Sequence[Chart],
    kind: Literal["pdf", "svg"],
    width: Literal["column", "text"] | None = None,
    heading: str | None = None,
) -> bytes:
    """Return a PDF or SVG figure for a paper, with the given subplots and one shared legend.

    The title goes only into the file's metadata, since a paper has captions. `draw_paper_figure` describes the other
    parameters.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure, file = Figure(), io.BytesIO()
    draw_paper_figure(figure, panels, width, heading)
    # Omit the date, so that the output is reproducible.
    metadata: dict[str, Any] = {"CreationDate": None} if kind == "pdf" else {"Date": None}
    with rc_context(_STYLE):
        figure.savefig(file, format=kind, metadata=metadata | {"Title": title})
    return file.getvalue()


def draw_paper_figure(
    figure: Figure,
    panels: Sequence[Chart],
    width: Literal["column", "text"] | None = None,
    heading: str | None = None,
) -> None:
    """Draw subplots into an empty figure and size it, with a legend and an optional `heading` above them.

    If `width` is None, a figure with up to three subplots is one column wide, and a larger one fills the text width.
    """
    from matplotlib import rc_context
    from matplotlib.lines import Line2D

    assert panels, "a figure needs at least one panel"
    styles = collect_styles(panels)
    wide = len(panels) > MAX_PANELS_IN_COLUMN if width is None else width == "text"
    by_setting = [panel for panel in panels if isinstance(panel, MetricSubplot) and panel.setting]
    num_settings = len({panel.setting for panel in by_setting})
    if num_settings > 1:
        most = 4 if wide else 2
        columns = next((count for count in range(most, most // 2, -1) if num_settings % count == 0), most)
        columns = min(columns, len(panels))
    else:
        columns = min(len(panels), 3 if len(panels) % 3 == 0 and width else 2) if wide else 1
    rows, inches = ceil(len(panels) / columns), TEXT_WIDTH if wide else COLUMN_WIDTH
    legend_columns = _count_legend_columns([*styles], inches)
    caption = describe_panel_bands(panels, int(inches / SMALL_CHARACTER_WIDTH))
    above, below = 0.18 * bool(heading), 0.12 * len(caption.splitlines())
    legend = 0.12 * ceil(len(styles) / legend_columns) + 0.06
    height = (SETTING_HEIGHT if num_settings > 1 else PANEL_HEIGHT) * rows + legend + above + below
    with rc_context(_STYLE):
        figure.set_size_inches(inches, height)
        area = (0, below / height, 1, 1 - (legend + above + below) / height)
        figure.set_layout_engine("constrained", w_pad=0.03, h_pad=0.04, rect=area)
        if heading:
            figure.text(0.5, 1 - 0.03 / height, heading, ha="center", va="top", fontsize=8.5)
        figure.text(0.99, 0.02 / height, caption, ha="right", va="bottom", fontsize=6, color="#6A6A6A")
        figure.legend(
            [Line2D([], [], lw=1.2, **get_line_style(style)) for style in styles.values()],
            list(styles),
            loc="upper center",
            bbox_to_anchor=(0.5, 1 - above / height),
            ncols=legend_columns,
            fontsize=LEGEND_POINTS,
            handlelength=1.7,
            handletextpad=0.3,
            columnspacing=0.7,
            labelspacing=0.2,
            borderaxespad=0.2,
            borderpad=0.1,
        )
        for index, panel in enumerate(panels):
            axes = figure.add_subplot(rows, columns, index + 1)
            _draw_panel(axes, panel, styles, inches / columns)
            left = panels[index - 1]
            is_beside_its_metric = index % columns and getattr(left, "metric", None) == getattr(panel, "metric", "")
            if is_beside_its_metric and isinstance(panel, MetricSubplot) and panel.setting:
                axes.set_ylabel("")
                axes.tick_params(which="both", labelleft=getattr(left, "dataset", None) != panel.dataset)
        share_axes(list(zip(figure.axes, panels, strict=True)))


def _count_legend_columns(labels: Sequence[str], inches: float) -> int:
    from matplotlib.font_manager import FontProperties
    from matplotlib.textpath import text_to_path

    font = FontProperties(size=LEGEND_POINTS)
    # A line sample and its gaps take 2.7 times the font size.
    points = [
        2.7 * LEGEND_POINTS + text_to_path.get_text_width_height_descent(label, font, ismath=False)[0]
        for label in labels
    ]
    for count in range(len(labels), 1, -1):
        if sum(column.max() for column in np.array_split(points, count)) <= 72 * inches:
            return ceil(len(labels) / ceil(len(labels) / count))
    return 1


def _draw_panel(axes: Axes, panel: Chart, styles: Mapping[str, int], inches: float) -> None:
    from matplotlib.ticker import MaxNLocator

    if isinstance(panel, ForestPlot):
        draw_forest_plot(axes, panel, styles, scale=0.7)
        axes.set(title="", xlabel=fill(panel.title, 2 * LABEL_WRAP_LENGTH))
        return
    draw_curves(axes, panel, styles, scale=0.7)
    name = get_display_name(panel.metric) if panel.setting else panel.title
    label = panel.y.label if panel.y.label is not None else f"{name} ({panel.unit})" if panel.unit else name
    axes.set(title=fill(panel.setting, int(inches / CHARACTER_WIDTH)), ylabel=fill(label, LABEL_WRAP_LENGTH))
    if inches < COLUMN_WIDTH and isinstance(locator := axes.xaxis.get_major_locator(), MaxNLocator):
        locator.set_params(nbins=4, steps=[1, 2, 5, 10])
