"""Charts as PNG, PDF and SVG files. Matplotlib is imported on first use."""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from fedsim.analysis.render.text import render_text
from fedsim.analysis.views.chart import Chart, Picture, format_caption
from fedsim.analysis.views.table import Table
from fedsim.system.owned_files import place_outputs, write_named_output, write_outputs
from fedsim.system.terminal import escape_control_characters

LINE_HEIGHT = 0.19
"""Of a table in a picture, in inches."""


def render_panels_png(title: str, panels: Sequence[Picture], columns: int = 0, width: float = 0) -> bytes:
    """Return `draw_screen_figure` as a PNG."""
    from fedsim.analysis.render.layout import draw_screen_figure, save_figure

    return save_figure(draw_screen_figure(title, panels, columns, width), "png", title)


def render_vector_figure(
    title: str, panels: Sequence[Chart], kind: str, width: str | None = None, heading: str | None = None
) -> bytes:
    """Return `draw_paper_figure` as a PDF or SVG. The title goes only into the metadata, since a paper has captions."""
    from fedsim.analysis.render.layout import PAPER_STYLE, draw_paper_figure, save_figure

    return save_figure(draw_paper_figure(panels, width, heading), kind, title, PAPER_STYLE)


def render_inline_svg(panel: Chart, styles: Mapping[str, int]) -> str:
    """Return `draw_inline_svg`, a chart for an HTML page."""
    from fedsim.analysis.render.inline_svg import draw_inline_svg

    return draw_inline_svg(panel, styles)


def write_figure(path: Path, content: bytes, panels: Sequence[Chart], *, is_named_by_user: bool = False) -> Path:
    """Write `NAME.pdf` and `NAME.caption.txt`. Return the figure's path, which may lie beside a user's file."""
    written = path
    if is_named_by_user:
        write_named_output(path, content)
    else:
        written = path.with_name(place_outputs(path.parent, {path.name: content})[path.name])
    # An HTML page holds its own caption.
    if path.suffix.lower() != ".html":
        write_outputs(path.parent, {f"{path.stem}.caption.txt": escape_control_characters(format_caption(panels))})
    return written


def render_sheet(pictures: Sequence[bytes], tables: Sequence[Table], width: float) -> bytes:
    """Return one PNG with pictures that are `width` inches wide, and then tables, below each other."""
    from matplotlib.image import imread, imsave

    from fedsim.analysis.render.fonts import make_legible
    from fedsim.analysis.render.layout import NotebookFigure, save_figure

    texts = (render_text(table, int(14.5 * width)) for table in tables)
    lines = [(line, "normal" if k else "bold") for text in texts for k, line in enumerate([*text.splitlines(), ""])]
    figure = NotebookFigure((width, LINE_HEIGHT * len(lines)))
    file = io.BytesIO()
    for row, (line, weight) in enumerate(lines):
        figure.text(
            0.02, 1 - row / len(lines), line, va="top", size=7.8, family="monospace", weight=weight, parse_math=False
        )
    make_legible(figure)
    images = [imread(io.BytesIO(png)) for png in (*pictures, save_figure(figure, "png"))]
    imsave(file, np.concatenate(images), format="png")
    return file.getvalue()
