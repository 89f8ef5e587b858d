"""The colors and dashes of curves, in figures, in reports and on the dashboard.

Most colors are from Okabe and Ito (2008), which color-blind readers can distinguish. A dark violet replaces their
orange, which a thin line does not set apart from vermilion or olive. A style is a number that selects a color and a
dash pattern.
"""

from __future__ import annotations

from importlib.resources import files
from typing import Any

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#6A2C9E", "#56B4E9", "#2B2B2B", "#8A7B00")
DARK_COLORS = ("#3D9FE0", "#FF8C42", "#2FC79A", "#E79BC6", "#A98BFF", "#A5DCFF", "#D5DAE0", "#8F9E24")
DASHES = ((), (5, 1.5), (1, 1.2), (6, 1.5, 1, 1.5), (3, 1), (8, 2), (8, 1.5, 1, 1.5, 1, 1.5), (2, 2))
"""The lengths of dashes and gaps, in line widths."""
AREA_COLORS = (
    "#332288",
    "#88CCEE",
    "#44AA99",
    "#117733",
    "#999933",
    "#DDCC77",
    "#CC6677",
    "#882255",
    "#AA4499",
    "#CCC",
)
"""For bars, such as the shares of labels: Paul Tol's "muted" scheme, which is safe for color-blind readers too."""
TEXT_COLOR = "#2B2B2B"
AXIS_COLOR = "#9A9A9A"
GRID_COLOR = "#E8E8E8"


def split_style(style: int) -> tuple[int, int]:
    """Return the indices of a style's color and dash. When the colors repeat, they get other dashes."""
    cycle, color = divmod(style, len(COLORS))
    return color, (color + 3 * cycle) % len(DASHES)


def get_line_style(style: int) -> dict[str, Any]:
    """Return a style as Matplotlib's `color` and `ls`."""
    color, dash = split_style(style)
    return {"color": COLORS[color], "ls": (0, DASHES[dash]) if DASHES[dash] else "-"}


def build_style_sheet() -> str:
    """Return the CSS that reports and the dashboard share, with the palette as the variables `--cK` and `--dK`."""
    light, dark = ("".join(f"--c{k}: {c};" for k, c in enumerate(colors)) for colors in (COLORS, DARK_COLORS))
    dashes = "".join(f"--d{k}: {','.join(f'{2 * n:g}px' for n in dash) or 'none'};" for k, dash in enumerate(DASHES))
    look = (files(__package__) / "look.css").read_text("utf-8")
    return f':root {{{light}{dashes}}}\n:root[data-theme="dark"] {{{dark}}}\n{look}'
