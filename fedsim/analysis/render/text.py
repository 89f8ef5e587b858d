"""Tables for a terminal, and unrounded numbers as CSV."""

from __future__ import annotations

import re
from itertools import zip_longest
from textwrap import wrap
from typing import TYPE_CHECKING

from rich.cells import cell_len

from fedsim.analysis.views.cells import TableContent
from fedsim.metrics.csv_escaping import escape_text_cells
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    import pandas as pd

LONG_NAME = 22


def render_text(table: TableContent, width: int | None = None, *, wraps_names: bool = True) -> str:
    """Return a table with aligned columns, and its bold means in square brackets. Text wraps to fit a `width`.

    Without `wraps_names`, a row that does not fit is wider instead.
    """
    header, *body = ([" ".join(str(cell).split()) for cell in row] for row in (table.flat_header, *table.rows))
    widths = [max(map(cell_len, column)) for column in zip(header, *body, strict=True)]
    needed = [max(map(cell_len, (*heading.split(), *cells, ""))) for heading, *cells in zip(header, *body, strict=True)]
    while width and sum(widths) + 2 * len(widths) > width and max(widths) > 1:
        # Prose and long names wrap first, and then headings, so that a number stays on its line.
        urgency = [(own > needed[k], own * (1.5 if k == 0 else 1)) for k, own in enumerate(widths)]
        wrapped = [*range(-table.prose, 0), *range(table.stub if wraps_names else 0)]
        long = [k for k in wrapped if widths[k] > LONG_NAME]
        if not (wraps_names or long or max(urgency)[0]):
            break
        widths[long[0] if long else urgency.index(max(urgency))] -= 1
    lines = [part for line in table.title.splitlines() for part in wrap_line(line, width) or [""]]
    for row in (header, *body):
        name = wrap_line(row[0], widths[0], "  " if widths[0] > 10 else "")
        for parts in zip_longest(name, *map(wrap_line, row[1:], widths[1:]), fillvalue=""):
            cells = ("  " + _pad(part, widths[k], table.is_numeric(k)) for k, part in enumerate(parts))
            lines.append("".join(cells).rstrip().removeprefix("" if table.title else "  "))
    for note in table.notes:
        lines += wrap_line("  " + re.sub("^Bold:", "[ ]:", note), width, "    ")
    if table.appendix is not None:
        lines += ["", render_text(table.appendix, width, wraps_names=wraps_names)]
    return escape_control_characters("\n".join(lines))


def _pad(text: str, width: int, is_numeric: bool) -> str:
    # A Chinese letter takes two columns.
    gap = " " * (width - cell_len(text))
    return gap + text if is_numeric else text + gap


def wrap_line(text: str, width: int | None, indent: str = "") -> list[str]:
    """Break a line at a `width`, if one is given, and indent the further lines."""
    return wrap(text, width, subsequent_indent=indent, break_on_hyphens=False) if width else [text]


def render_csv(frame: pd.DataFrame) -> str:
    """Return a frame without its index. No text in it is a formula for a spreadsheet."""
    return escape_text_cells(frame).to_csv(index=False, lineterminator="\n")
