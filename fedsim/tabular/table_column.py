"""One column of a table, parsed as numbers where it can be."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedsim.tabular.cells import TableCells
from fedsim.tabular.numbers import DecimalMark, Mask, NumberParser, Vector, normalize_number_text
from fedsim.tabular.text_column import TextColumn

_BOOLEANS = {"false": 0.0, "true": 1.0}
SPREADSHEET_BOOLEANS = {"true": True, "false": False, "wahr": True, "falsch": False, "vrai": True, "faux": False}
"""As spreadsheets write them in English, German and French."""


@dataclass(frozen=True)
class TableColumn:
    """One column of a table file, both as numbers and as the original text.

    Attributes
    ----------
    values : the numbers, with 0 and 1 for false and true; NaN where a cell is missing or is text.
    is_text : a mask of the cells that are neither a number nor a missing value.
    cells : the cells as they were written.
    decimal_mark : the decimal mark in `cells`.
    """

    name: str
    values: Vector
    is_text: Mask
    cells: TextColumn
    decimal_mark: DecimalMark = "point"

    def concatenate(self, other: TableColumn) -> TableColumn:
        """Return these rows, followed by those of `other`."""
        values = np.concatenate([self.values, other.values])
        is_text = np.concatenate([self.is_text, other.is_text])
        return TableColumn(self.name, values, is_text, self.cells.concatenate(other.cells), self.decimal_mark)


def read_spreadsheet_booleans(column: TableColumn) -> TableColumn:
    """Read words such as WAHR as 1 or 0 in a column that must hold numbers. Elsewhere, they are categories."""
    if not column.is_text.any():
        return column
    texts, codes = column.cells.factorize()
    booleans = np.array([SPREADSHEET_BOOLEANS.get(text.strip().lower(), np.nan) for text in texts], float)[codes]
    values = np.where(column.is_text, booleans, column.values)
    return replace(column, values=values, is_text=column.is_text & np.isnan(booleans))


def has_final_semicolons(cells: TableCells) -> bool:
    """Return whether the lines end in a number and a semicolon, as those of some sensor logs do."""
    if cells.delimiter in (None, ";") or not len(cells.lines):
        return False
    first = cells.columns[-1].take([0])[0].strip()
    return first.endswith(";") and normalize_number_text(first[:-1], "point") is not None


def strip_final_semicolons(cells: TableCells, named: Sequence[str | None]) -> None:
    """Remove them from the last column, and from its name unless that is `named` with one."""
    *others, last = cells.columns
    cells.columns = [*others, TextColumn(lambda: [cell.rstrip().removesuffix(";") for cell in last.tolist()])]
    if cells.names[-1] not in named:
        cells.names = (*cells.names[:-1], cells.names[-1].removesuffix(";"))


def parse_text_column(cells: TableCells, parser: NumberParser, names: Sequence[str], index: int) -> TableColumn:
    """Parse a column's numbers and booleans."""
    numbers = parser.parse(index)
    written = cells.columns[index]
    values = numbers.values
    is_text = numbers.is_text
    if (
        is_text.any()
        and np.isnan(values).all()
        and written.take([int(is_text.argmax())])[0].strip().lower() in _BOOLEANS
    ):
        texts, codes = written.factorize()
        booleans = np.array([_BOOLEANS.get(text.strip().lower(), np.nan) for text in texts])[codes]
        if not np.isnan(booleans[is_text]).any():
            values = booleans
            is_text = np.zeros_like(is_text)
    return TableColumn(names[index], values, is_text, written, numbers.decimal_mark)
