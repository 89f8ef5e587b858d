"""Choose one number format for all times in a list of contacts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedsim.graphs.edge_table import EdgeTable
from fedsim.tabular.errors import ReadError
from fedsim.tabular.numbers import DecimalMark, normalize_number_text
from fedsim.tabular.skipped_rows import warn_about_reading


def find_decimal_mark(path: Path, table: EdgeTable, columns: Sequence[str]) -> DecimalMark:
    """Return the mark that the times show, such as the comma in 1.200,5. Raise ReadError if they disagree."""
    lines: dict[str, int] = {}
    for name in columns:
        for (line, _), cell in zip(table.rows, table.columns[name], strict=True):
            lines.setdefault(cell, line)
    shown: dict[DecimalMark, str] = {}
    ambiguous = []
    for cell in lines:
        point = normalize_number_text(cell, "point")
        comma = normalize_number_text(cell, "comma")
        if point != comma and point and comma:
            ambiguous.append(cell)
        elif point != comma:
            shown.setdefault("point" if point else "comma", cell)
    remedy = "write all times with a decimal point and without thousands separators"
    if len(shown) > 1:
        text = f"the time {shown['comma']!r} needs a decimal comma, but {shown['point']!r} a decimal point"
        raise ReadError(path, f"{text}; {remedy}", max(lines[cell] for cell in shown.values()))
    if shown:
        return next(iter(shown))
    for cell in ambiguous:
        if "," in cell:
            raise ReadError(path, f"the comma in the time {cell!r} is ambiguous; {remedy}", lines[cell])
    # Spreadsheets write semicolons where the point separates thousands.
    if ambiguous and table.delimiter == ";":
        text = f"the time {ambiguous[0]!r} is ambiguous, and is read with a decimal point"
        warn_about_reading(path, f"{text}; if the points separate thousands, remove them")
    return "point"
