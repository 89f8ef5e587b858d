"""A Matplotlib chart as SVG inside a page, in the page's font and in the colors of its theme."""

from __future__ import annotations

import io
import re
from collections.abc import Mapping
from dataclasses import replace
from textwrap import fill

from matplotlib import rc_context
from matplotlib.figure import Figure

from fedsim.analysis.render.axes import draw_chart
from fedsim.analysis.render.fonts import make_legible
from fedsim.analysis.render.layout import STYLE
from fedsim.analysis.render.palette import AXIS_COLOR, COLORS, GRID_COLOR
from fedsim.analysis.views.chart import Chart, ForestPlot
from fedsim.system.terminal import escape_control_characters

# In inches.
WIDTH = 4.4
HEIGHT = 3.0
ROW_HEIGHT = 0.42

_VARIABLES = {color.lower(): f"--c{k}" for k, color in enumerate(COLORS)} | {
    AXIS_COLOR.lower(): "--soft",
    GRID_COLOR.lower(): "--grid",
    "#6a6a6a": "--soft",
    "#ffffff": "--card",
}


def draw_inline_svg(chart: Chart, styles: Mapping[str, int]) -> str:
    """Return a chart without its title. The line and the band of a curve with the style K have the class `sK`."""
    height = max(HEIGHT, ROW_HEIGHT * (len(chart.rows) + 2)) if isinstance(chart, ForestPlot) else HEIGHT
    file = io.StringIO()
    with rc_context(STYLE | {"svg.fonttype": "none", "svg.hashsalt": "fedsim"}):
        figure = Figure((WIDTH, height), layout="constrained")
        axes = figure.add_subplot()
        draw_chart(axes, replace(chart, title=""), styles)
        axes.set_xlabel(fill(axes.get_xlabel(), 50))
        for artist in (*axes.lines, *axes.collections):
            if (label := str(artist.get_label())) in styles:
                artist.set_gid(f"s{styles[label]}")
        # With an outline, a text would become a path.
        for text in axes.texts:
            text.set_path_effects([])
        make_legible(figure)
        figure.savefig(file, format="svg", transparent=True)
    svg = "<svg" + file.getvalue().partition("<svg")[2]
    # The style sheet of an inline picture would apply to the whole page.
    svg = re.sub(r"<(metadata|style)\b.*?</\1>", "", svg, flags=re.DOTALL)
    return escape_control_characters(re.sub(r"\s*<[^>]*>", lambda tag: _adapt_tag(tag[0]), svg))


def _adapt_tag(tag: str) -> str:
    tag = " ".join(tag.split())
    tag = re.sub(r'^<g id="(s\d+)"', r'<g class="\1"', tag)
    tag = re.sub(r'^<g id="[^"]*"', "<g", tag)
    tag = re.sub(r"(\.\d\d)\d+", r"\1", tag)
    return re.sub(r"(?<=: )#[0-9a-f]{6}", lambda hex: _name_color(hex[0]), tag)


def _name_color(color: str) -> str:
    return f"var({_VARIABLES[color]})" if color in _VARIABLES else color
