"""Parse a column of numbers, written with a decimal point or a decimal comma and optional thousands separators."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Literal, cast

import numpy as np
import numpy.typing as npt

from fedsim.tabular.errors import ReadError
from fedsim.tabular.text_column import Ints, TextColumn

if TYPE_CHECKING:
    from fedsim.tabular.arrow_reader import ArrowColumn
    from fedsim.tabular.cells import TableCells

DecimalMark = Literal["point", "comma"]
Vector = npt.NDArray[np.float64]
Mask = npt.NDArray[np.bool_]

MISSING_VALUE_TEXTS = frozenset({"", "?", "na", "n/a", "nan", "-nan", "null", "none", "#n/a", "#na", "<na>"})
"""The cell texts, in lower case, that mean a missing value in a column of numbers."""

_MARKS: dict[DecimalMark, tuple[str, str]] = {"point": (".", ","), "comma": (",", ".")}
"""The decimal mark and the thousands separator of each number format."""
_PATTERNS = {
    name: re.compile(
        rf"[-+]?(?:(?:(?:[0-9]+|[1-9][0-9]{{0,2}}([{group} '’])[0-9]{{3}}(?:\1[0-9]{{3}})*)"
        rf"(?:[{mark}][0-9]*)?|[{mark}][0-9]+)"
        r"(?:e[-+]?[0-9]+)?|inf|infinity)"
    )
    for name, (mark, group) in _MARKS.items()
}
_AMBIGUOUS = re.compile(r"\s*[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}\s*")


@dataclass(frozen=True)
class NumericColumn:
    """A table column that has been parsed as numbers.

    Attributes
    ----------
    values : the numbers; NaN where a cell is missing or is text.
    is_text : a mask of the cells that are neither a number nor a missing value.
    decimal_mark : the decimal mark that was used.
    """

    values: Vector
    is_text: Mask
    decimal_mark: DecimalMark = "point"


def normalize_number_text(cell: str, mark: DecimalMark) -> str | None:
    """Rewrite the text of a table cell, such as "1.234,5", so that `float` can parse it.

    Return "nan" for a missing value, and None if the cell is not a number.

    >>> normalize_number_text("1.234,5", "comma"), normalize_number_text("1.234,5", "point")
    ('1234.5', None)
    >>> normalize_number_text(" ? ", "point")
    'nan'
    """
    if not cell.isascii():  # no-break spaces, full-width digits, the typographic minus; but 10² is not 102
        cell = "".join(
            character if character.isdigit() and not character.isdecimal() else _normalize_unicode_character(character)
            for character in cell
        )
    cell = cell.strip().lower()
    if cell in MISSING_VALUE_TEXTS:
        return "nan"
    if not _PATTERNS[mark].fullmatch(cell):
        return None
    point, group = _MARKS[mark]
    return cell.replace(group, "").replace(" ", "").replace("'", "").replace("’", "").replace(point, ".")


def list_missing_ids(names: Sequence[str]) -> list[str]:
    """Return the words for a missing value among IDs that are otherwise numbers. Among texts, NA may be Namibia.

    >>> list_missing_ids(["7", "NA"]), list_missing_ids(["DE", "NA"])
    (['NA'], [])
    """
    words = [name for name in names if name and name.lower() in MISSING_VALUE_TEXTS]
    has_numbers = bool(words) and len(words) < sum(map(bool, names))
    return words if has_numbers and all(normalize_number_text(name, "point") for name in names) else []


def _normalize_unicode_character(character: str) -> str:
    return "-" if character == "\u2212" else unicodedata.normalize("NFKC", character)


class NumberParser:
    """Parses the columns of a table file as numbers, and detects whether they use a decimal point or a decimal comma.

    Values such as 3,5 or 1,234.5 reveal a column's decimal mark, but a value such as 1,234 is ambiguous. For an
    ambiguous column, the parser uses the mark in `decimal`, or else the mark of the other columns. If neither is known,
    the parser raises an error.

    Parameters
    ----------
    cells : the table's cells as text.
    decimal : the decimal mark of ambiguous columns.
    identifiers : columns that say nothing about the decimal mark, such as client ids.
    """

    def __init__(self, cells: TableCells, decimal: DecimalMark | None = None, identifiers: Iterable[int] = ()) -> None:
        self._cells = cells
        self._decimal = decimal
        self._identifiers = set(identifiers)
        self._marks: set[DecimalMark] | None = None

    def parse(self, column: int) -> NumericColumn:
        """Parse a table column as numbers. Raise ReadError if it is unclear whether "." or "," is the decimal mark."""
        cells = self._cells.require_values(column)
        if column in self._cells.float_columns:
            return _parse_with_decimal_point(cells.tolist())
        readings = _parse_column(cells)
        if len(readings) == 1:
            return readings[0]
        point, comma = readings
        row = int(np.flatnonzero(_compute_mask_of_unequal_numbers(point.values, comma.values))[0])
        mark = self._decimal or self._infer_file_decimal_mark(has_comma=cells.contains(","))
        if mark is None:
            meanings = f"{point.values[row]:.15g} or {comma.values[row]:.15g}"
            message = (
                f"{cells.take([row])[0].strip()!r} in the column {self._cells.names[column]!r} can mean {meanings}"
            )
            advice = "set `decimal: point` or `decimal: comma`"
            raise ReadError(self._cells.path, f"{message}; {advice}", int(self._cells.lines[row]), "decimal")
        return point if mark == "point" else comma

    def _infer_file_decimal_mark(self, *, has_comma: bool) -> DecimalMark | None:
        if self._marks is None:
            others = (column for column in range(len(self._cells.names)) if column not in self._identifiers)
            self._marks = {mark for column in others if (mark := self._detect_decimal_mark(column))}
        delimiter = self._cells.delimiter
        if not has_comma:
            # Spreadsheets write semicolons where the comma is the decimal mark. Elsewhere, 1.234 is what it seems.
            if "comma" not in self._marks and delimiter != ";":
                return "point"
            if delimiter == "," and self._marks == {"comma"}:  # The other column may hold lists, such as "1,2".
                return None
        return next(iter(self._marks)) if len(self._marks) == 1 else None

    def _detect_decimal_mark(self, column: int) -> DecimalMark | None:
        """Return the decimal mark that a column of numbers clearly uses, or None."""
        cells = self._cells.columns[column]
        marked = cells.select("[.,]")
        is_known = column in self._cells.float_columns
        only, *others = [_parse_with_decimal_point(marked.tolist())] if is_known else _parse_column(marked)
        if others or not len(only.values) or only.is_text.any():
            return None
        has_text = _parse_numbers(cells.head(1000).tolist(), only.decimal_mark).is_text.any()
        return None if has_text else only.decimal_mark


def _parse_column(cells: TextColumn) -> list[NumericColumn]:
    """Return the one reading of a column, or both if its decimal mark is ambiguous."""
    if type(cells) is TextColumn:
        return _parse_with_decimal_point_or_comma(cells.tolist())
    column = cast("ArrowColumn", cells)
    readings = _parse_plain_numbers(column)
    return readings or _parse_with_decimal_point_or_comma(*column.hide_words().factorize())


def _parse_plain_numbers(cells: ArrowColumn) -> list[NumericColumn]:
    """Return the readings of a column of numbers without thousands separators, and [] for any other column."""
    mark: DecimalMark = "point"
    values = cells.to_floats()
    if values is None and cells.head(1000).contains(",") and not cells.contains("[.]"):
        mark = "comma"
        values = cells.replace_commas_by_points().to_floats()
    if values is None:
        return []
    character = _MARKS[mark][0]
    reading = NumericColumn(values, np.zeros(len(values), bool), mark)
    # Each way in which a cell with the mark can differ from `_AMBIGUOUS`
    clear = (
        rf"[{character}]([0-9]{{0,2}}|[0-9]{{4,}}) *$|[{character}].*[eE]|([0-9]{{4}}|^[-+ ]*(0[0-9]*)?)[{character}]"
    )
    # The first number usually decides, which spares a wide table thousands of searches.
    is_missing = np.isnan(values)
    if is_missing.all() or re.search(clear, cells.take([int(is_missing.argmin())])[0]):
        return [reading]
    if not cells.contains(f"[{character}]") or cells.contains(clear):
        return [reading]
    grouped = cells.remove(character).to_floats()
    assert grouped is not None, "the cells are still numbers"
    other = NumericColumn(grouped, reading.is_text, "comma" if mark == "point" else "point")
    return [reading, other] if mark == "point" else [other, reading]


def _parse_with_decimal_point(cells: Sequence[str]) -> NumericColumn:
    joined = "".join(cells)
    if joined.isascii() and "_" not in joined:
        with suppress(ValueError):
            return NumericColumn(np.array([cell or "nan" for cell in cells], np.float64), np.zeros(len(cells), bool))
    return _parse_numbers(cells, "point")


def _parse_with_decimal_point_or_comma(cells: Sequence[str], codes: Ints | None = None) -> list[NumericColumn]:
    """Parse a table column as numbers, with the decimal point or decimal comma, whichever fits more cells.

    Return a list with the one result, or with both results if the decimal mark is ambiguous. With `codes`, row i
    holds `cells[codes[i]]`.
    """

    def expand(one: NumericColumn) -> NumericColumn:
        return one if codes is None else NumericColumn(one.values[codes], one.is_text[codes], one.decimal_mark)

    joined = "".join(cells)
    if joined.isascii() and "_" not in joined and not ("," in joined and "." in joined):  # Python accepts 1_000.
        with suppress(ValueError):
            return [expand(_parse_numbers_without_separators(cells, "comma" if "," in joined else "point", joined))]
    point = expand(_parse_numbers(cells, "point"))
    if "," not in joined and "." not in joined:
        return [point]
    comma = expand(_parse_numbers(cells, "comma"))
    as_point = point.is_text.sum()
    as_comma = comma.is_text.sum()
    is_tie = as_point == as_comma <= len(point.values) / 2
    if is_tie and _compute_mask_of_unequal_numbers(point.values, comma.values).any():
        return [point, comma]
    return [comma if as_comma < as_point else point]


def _compute_mask_of_unequal_numbers(one: Vector, other: Vector) -> Mask:
    different: Mask = (one != other) & ~np.isnan(one) & ~np.isnan(other)
    return different


def _parse_numbers_without_separators(cells: Sequence[str], mark: DecimalMark, joined: str) -> NumericColumn:
    """Quickly parse a column of numbers without thousands separators. Raise ValueError for any other column."""
    character = _MARKS[mark][0]
    plain = ["nan" if cell in ("", "?", "NA") else cell.replace(character, ".") for cell in cells]
    values = np.array(plain, np.float64)
    if character in joined and all(_AMBIGUOUS.fullmatch(cell) for cell in cells if character in cell):
        raise ValueError(f"{character!r} may be either a decimal mark or a thousands separator in this column")
    return NumericColumn(values, np.zeros(len(cells), bool), mark)


def _parse_numbers(cells: Sequence[str], mark: DecimalMark) -> NumericColumn:
    parse = lru_cache(maxsize=4096)(partial(normalize_number_text, mark=mark))  # Text columns repeat their values.
    plain = list(map(parse, cells))
    values = np.array([number or "nan" for number in plain], np.float64)
    return NumericColumn(values, np.array([number is None for number in plain], bool), mark)
