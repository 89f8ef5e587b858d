"""A report as one picture. Matplotlib is imported on first use."""

from __future__ import annotations

import io
from collections.abc import Sequence

import numpy as np

from fedsim.analysis.render.text import render_text
from fedsim.analysis.views.table import Table

LINE_HEIGHT = 0.19
"""Of a table in a picture, in inches."""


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
