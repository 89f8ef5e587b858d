"""Tables in Markdown."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Sequence

from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.table import Table


def escape_markdown(text: str) -> str:
    r"""Escape text for a Markdown table cell.

    >>> print(escape_markdown("a_b | <i>"))
    a\_b \| \<i\>
    """
    # An ampersand is markup only at the start of an entity such as &amp;.
    return re.sub(r"[\\`*_{}\[\]<>#|~$]|&(?=#?\w+;)", r"\\\g<0>", " ".join(text.split()))


def join_cells(header: Sequence[str], rows: Iterable[Sequence[str]], numbers: Container[int] | None = None) -> str:
    """Return a table of cells that are Markdown already. By default, all columns but the first hold `numbers`."""
    right_aligned = range(1, len(header)) if numbers is None else numbers
    rule = ["---:" if k in right_aligned else "---" for k in range(len(header))]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, rule, *rows))


def render_markdown(table: Table) -> str:
    """Return a table, followed by its caption."""
    header, *body = ([_format_cell(cell) for cell in row] for row in (table.flat_header, *table.rows))
    lines = join_cells(header, body, [*filter(table.is_numeric, range(len(header)))])
    text = f"{lines}\n\n{escape_markdown(' '.join([table.title, *table.notes]))}\n"
    return text if table.appendix is None else f"{text}\n{render_markdown(table.appendix)}"


def _format_cell(cell: str | CellText) -> str:
    return escape_markdown(cell) if isinstance(cell, str) else cell.join(escape_markdown, "**{}**")
