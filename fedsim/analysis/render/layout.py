"""Arrange charts in a Matplotlib figure, for a screen or for a paper. No window and no state of pyplot is used."""

from __future__ import annotations

import io
from collections.abc import Sequence
from math import ceil
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import rc_context, rcParams
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.textpath import text_to_path
from matplotlib.ticker import MaxNLocator

from fedsim.analysis.render.axes import draw_chart, share_axes
from fedsim.analysis.render.fonts import list_families, make_legible, spell
from fedsim.analysis.render.palette import AXIS_COLOR, TEXT_COLOR, get_line_style
from fedsim.analysis.views.chart import (
    Chart,
    ForestPlot,
    MetricSubplot,
    Picture,
    Plot,
    collect_legend,
    collect_styles,
    describe_panel_bands,
    format_caption,
    shorten_names,
)
from fedsim.system.terminal import escape_control_characters

# In inches: the column width and text width of a two-column paper, and the height of a panel.
COLUMN_WIDTH = 3.3
TEXT_WIDTH = 6.75
PANEL_HEIGHT = 2.1

SETTING_HEIGHT = 1.45
"""The height of a panel that stands beside those of other settings, in inches."""

# The width of a character in a title and in the caption, in inches.
CHARACTER_WIDTH = 0.062
SMALL_CHARACTER_WIDTH = 0.046

LEGEND_POINTS = 6.5
LABEL_WRAP_LENGTH = 28
"""Axis labels are wrapped at this many characters."""
MAX_PANELS_IN_COLUMN = 3
"""The maximum number of panels in one column. More panels use two columns and the full text width."""
STYLE: dict[Any, Any] = {
    "text.parse_math": False,
    "font.size": 9.5,
    "axes.titlesize": 11,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.titlepad": 9,
    # With a fixed place for the title, Matplotlib does not measure the axes again in every pass.
    "axes.titley": 1.0,
    "axes.edgecolor": AXIS_COLOR,
    "axes.labelcolor": TEXT_COLOR,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "text.color": TEXT_COLOR,
    "xtick.color": TEXT_COLOR,
    "ytick.color": TEXT_COLOR,
    "legend.frameon": False,
}
PAPER_STYLE: dict[Any, Any] = STYLE | {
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
}
_FILE_STYLE: dict[Any, Any] = {
    "text.parse_math": False,
    "pdf.fonttype": 42,  # embedded TrueType, as submission systems require
    "svg.fonttype": "path",  # Draw text as paths, so that no font needs to be installed.
    "svg.hashsalt": "fedsim",
}
_LEGEND_GAPS: dict[str, Any] = {"handletextpad": 0.3, "columnspacing": 0.7, "labelspacing": 0.2, "borderaxespad": 0}

# The inches of a panel on a screen, and the resolution of PNG files.
SCREEN_WIDTH = 5.4
SCREEN_HEIGHT = 3.55
DPI = 130
SCREEN_ZOOM = 1.45


class NotebookFigure(Figure):
    """A matplotlib figure that a Jupyter notebook displays without pyplot."""

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        """Save the figure with embedded TrueType fonts, which submission systems require."""
        with rc_context(_FILE_STYLE):
            super().savefig(*args, **kwargs)

    def _repr_png_(self) -> bytes:
        return save_figure(self, "png")


def save_figure(figure: Figure, kind: str, title: str = "", style: dict[Any, Any] = STYLE) -> bytes:
    """Return a figure's file. It has no date, so the same input gives the same bytes."""
    file = io.BytesIO()
    date = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}.get(kind, {})
    with rc_context(style):
        # `savefig` would draw the whole figure twice, the first time only to lay it out.
        if engine := figure.get_layout_engine():
            engine.execute(figure)
        figure.set_layout_engine(None)
        figure.savefig(file, format=kind, dpi=DPI, metadata={**date, "Title": escape_control_characters(title)})
        figure.set_layout_engine(engine)
    return file.getvalue()


def draw_screen_figure(title: str, panels: Sequence[Picture], columns: int = 0, width: float = 0) -> Figure:
    """Return a grid of charts with their titles. By default, their number decides the columns and the inches."""
    columns = columns or {1: 1, 2: 2, 4: 2}.get(len(panels), 3)
    with rc_context(STYLE):
        width = width or SCREEN_WIDTH * columns
        caption = describe_panel_bands(panels, int(width / SCREEN_ZOOM / SMALL_CHARACTER_WIDTH))
        figure = _draw_grid(panels, title, columns, width, SCREEN_HEIGHT, SCREEN_ZOOM, caption)
        make_legible(figure)
    return figure


def draw_paper_figure(panels: Sequence[Chart], width: str | None = None, heading: str | None = None) -> Figure:
    """Return a grid of charts that is as wide as a paper's "column" or its "text".

    If `width` is None, a figure with up to three subplots is one column wide, and a larger one fills the text width.
    The caption is not drawn, but is the figure's label.
    """
    wide = len(panels) > MAX_PANELS_IN_COLUMN if width is None else width == "text"
    by_setting = [panel for panel in panels if isinstance(panel, MetricSubplot) and panel.setting]
    num_settings = len({panel.setting for panel in by_setting})
    if num_settings > 1:
        most = 4 if wide else 2
        columns = next((count for count in range(most, most // 2, -1) if num_settings % count == 0), most)
        columns = min(columns, len(panels))
    elif not wide:
        columns = 1
    else:
        # Five rows would not fit a page.
        is_tall = len(panels) > 8
        columns = min(len(panels), 3 if is_tall or (len(panels) % 3 == 0 and width) else 2)
    inches = TEXT_WIDTH if wide else COLUMN_WIDTH
    with rc_context(PAPER_STYLE):
        figure = _draw_grid(panels, heading, columns, inches, SETTING_HEIGHT if num_settings > 1 else PANEL_HEIGHT)
        for index, (axes, panel) in enumerate(zip(figure.axes, panels, strict=True)):
            _label_for_paper(axes, panel, panels[index - 1] if index % columns else None, inches / columns)
        make_legible(figure)
    figure.set_label(format_caption(panels))
    return figure


def _draw_grid(
    panels: Sequence[Picture],
    heading: str | None,
    columns: int,
    width: float,
    row_height: float,
    zoom: float = 1.0,
    caption: str = "",
) -> Figure:
    """Draw a heading, one legend, the charts and a caption. `zoom` enlarges a paper's text and lines."""
    styles = collect_styles(panels)
    entries = collect_legend(panels)
    rows = max(1, ceil(len(panels) / columns))
    labels = shorten_names([*map(spell, entries)], int(width / zoom / SMALL_CHARACTER_WIDTH) - 12)
    legend_columns = _count_legend_columns(labels, width / zoom)
    heading = fill(spell(escape_control_characters(heading or "")), int(width / zoom / CHARACTER_WIDTH))
    above = 0.2 * zoom * len(heading.splitlines())
    below = 0.12 * zoom * len(caption.splitlines())
    legend = zoom * (0.12 * ceil(len(entries) / legend_columns) + 0.06) if styles else 0.0
    height = row_height * rows + legend + above + below
    figure = NotebookFigure((width, height), DPI)
    FigureCanvasAgg(figure)
    area = (0, below / height, 1, row_height * rows / height)
    figure.set_layout_engine("constrained", w_pad=0.03 * zoom**3, h_pad=0.04 * zoom**3, rect=area)
    if heading:
        figure.text(0.5, 1 - 0.04 * zoom / height, heading, ha="center", va="top", fontsize=8.5 * zoom)
    if caption:
        figure.text(0.99, 0.02 / height, caption, ha="right", va="bottom", fontsize=6 * zoom, color="#6A6A6A")
    if styles:
        lines = [Line2D([], [], lw=1.2 * zoom, **get_line_style(style)) for style in entries.values()]
        place = _LEGEND_GAPS | {"loc": "upper center", "bbox_to_anchor": (0.5, 1 - above / height)}
        figure.legend(lines, labels, ncols=legend_columns, fontsize=LEGEND_POINTS * zoom, handlelength=1.7, **place)
    grid = figure.add_gridspec(rows, columns)
    drawn = []
    for index, panel in enumerate(panels):
        fills_row = isinstance(panel, Plot) and panel is panels[-1]
        drawn.append((figure.add_subplot(grid[index:] if fills_row else grid[index]), panel))
    for axes, panel in drawn:
        draw_chart(axes, panel, styles, 0.7 * zoom)
    share_axes(drawn)
    return figure


def _count_legend_columns(labels: Sequence[str], inches: float) -> int:
    font = FontProperties(family=[*rcParams["font.family"], *list_families("".join(labels))], size=LEGEND_POINTS)
    # A line sample and its gaps take 2.7 times the font size.
    points = [
        2.7 * LEGEND_POINTS + text_to_path.get_text_width_height_descent(label, font, ismath=False)[0]
        for label in labels
    ]
    for count in range(len(labels), 1, -1):
        if sum(column.max() for column in np.array_split(points, count)) <= 72 * inches:
            return ceil(len(labels) / ceil(len(labels) / count))
    return 1


def _label_for_paper(axes: Axes, panel: Chart, left: Chart | None, inches: float) -> None:

    if isinstance(panel, ForestPlot):
        axes.set(title="", xlabel=fill(panel.title, int(inches / CHARACTER_WIDTH)))
        return
    name = (panel.quantity or panel.catalog.get_title(panel.metric)) if panel.setting else panel.title
    label = panel.y.label
    if label is None:
        label = f"{name} ({panel.unit})" if panel.unit else name
    axes.set(title=fill(panel.setting, int(inches / CHARACTER_WIDTH)), ylabel=fill(label, LABEL_WRAP_LENGTH))
    if inches < COLUMN_WIDTH and isinstance(locator := axes.xaxis.get_major_locator(), MaxNLocator):
        locator.set_params(nbins=4)
    if panel.setting and isinstance(left, MetricSubplot) and left.metric == panel.metric:
        axes.set_ylabel("")
        axes.tick_params(which="both", labelleft=left.dataset != panel.dataset)
