"""Charts as PNG, PDF and SVG files. Matplotlib is imported on first use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from fedsim.analysis.views.chart import Chart, Picture, format_caption
from fedsim.system.owned_files import place_outputs, write_named_output, write_outputs
from fedsim.system.terminal import escape_control_characters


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
