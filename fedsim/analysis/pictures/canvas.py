"""Create an empty matplotlib figure and render it as a PNG."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DPI = 130
"""The resolution of the PNG files of reports, in dots per inch."""


def create_figure(width: float, height: float) -> Figure:
    """Return an empty matplotlib figure, not registered with pyplot, whose width and height are given in inches."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height))
    FigureCanvasAgg(figure)
    return figure


def render_png(figure: Figure, metadata: dict[str, str] | None = None) -> bytes:
    """Return a matplotlib figure as the bytes of a PNG file."""
    file = io.BytesIO()
    figure.savefig(file, format="png", dpi=DPI, metadata=metadata)
    return file.getvalue()
