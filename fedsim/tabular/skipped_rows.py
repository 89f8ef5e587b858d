"""Recognize the rows of a table that are not data, and tell the user about them."""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import zip_longest
from pathlib import Path

from fedsim.tabular.header import drop_trailing_empty_cells, is_comment_row, normalize_column_name
from fedsim.tabular.row_readers import Record, is_blank_row
from fedsim.tabular.text_column import TextColumn

log = logging.getLogger(__name__)

ABOVE = "above the table"
EMPTY = "empty"
COMMENT = "read as a comment"
REPEATED = "repeating the header"
MERGED = "merged into one cell"
SUMMARY = "holding totals or averages"
UNITS = "holding units"

MAX_SUMMARY_ROWS = 10
_TOTAL = re.compile(r"\s*(grand total|totals?|sum):?\s*", re.IGNORECASE)
_WORDS = (
    r"(sub)?totals?|sum|averages?|avg|mean|median|std(\.? ?dev)?|st\.? ?dev|standard deviation"
    r"|summe|gesamt(ergebnis)?|mittelwert|durchschnitt|moyenne|promedio|totale"
)
_SCOPE = r"(\(.*\)|(?<=\s)(of|over|across|for|all) .*)"
SUMMARY_NAME = re.compile(rf"\s*(\S+ )?({_WORDS})[.:]?\s*{_SCOPE}?\s*", re.IGNORECASE)
"""The name of a row that summarizes others, such as "Average", "North Total" or "Mean (all sites)"."""
_SUMMARY = re.compile(rf"\s*(grand |overall )?({_WORDS})[.:]?\s*", re.IGNORECASE)
_STATISTIC = re.compile(r"\s*(min(imum)?|max(imum)?|count|n|sd|variance)[.:]?\s*", re.IGNORECASE)
"""These could be ordinary values, so they count only next to a row of totals or averages."""
_RESULT = re.compile(r"[=#].*|[^a-z]*e[-+]?[0-9]+", re.IGNORECASE)
"""A formula, an error such as #DIV/0!, or a number with an exponent."""
_MAX_UNIT_ROWS = 3
_NUMBER = re.compile(r"[-+]?[.,]?[0-9][0-9.,]*(e[-+]?[0-9]+)?", re.IGNORECASE)
_NO_VALUE = re.compile(r"|[-?.]+|[-#<]?(n/?a|nan|null|none)>?|[-+]?inf(inity)?", re.IGNORECASE)
_READING = re.compile(r"\W*(?!1/[^0-9]|10\^)\d|.*[0-9][-/:][0-9]")
"""Matches the start of a number, a date or a value such as <0.1, but not of the units 1/s and 10^3."""


@dataclass
class RowFilter:
    """Drops blank rows, comments and repeated headers, and records their lines in `skipped`, by reason.

    Attributes
    ----------
    names : the column names as the header gives them.
    width : the number of columns.
    has_texts : whether cells hold free text, which may begin with `#` or equal a column's name.
    is_json : whether the rows come from JSON, which has no comment rows.
    """

    names: Sequence[str]
    width: int
    has_texts: bool = False
    is_json: bool = False
    skipped: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))

    def __post_init__(self) -> None:
        self.first_name = self.names[0].casefold()
        self._keys = list(map(normalize_column_name, drop_trailing_empty_cells(list(self.names))))

    def may_skip(self, first_cell: str) -> bool:
        """Return False if a row that begins with this cell is certainly data."""
        first = first_cell.strip()
        return not first or first.startswith(("#", "```")) or first.casefold() == self.first_name

    def find_reason(self, cells: list[str]) -> str | None:
        """Return why a row is skipped, or None if it is data."""
        if is_blank_row(cells):
            return EMPTY
        if self.has_texts and (self.is_json or self.width == 1):
            return None
        if not self.is_json and is_comment_row(cells, self.width) and (not self.has_texts or len(cells) == 1):
            return COMMENT
        is_repeated = (
            cells[0].strip().casefold() == self.first_name
            and list(map(normalize_column_name, cells[: len(self._keys)])) == self._keys
        )
        return REPEATED if is_repeated else None

    def filter(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the data rows."""
        blank: list[int] = []  # Blank lines at the end of a file are not rows.
        for line, cells in records:
            reason = self.find_reason(cells) if not cells or self.may_skip(cells[0]) else None
            if reason is None:
                if blank:
                    self.skipped[EMPTY] += blank
                    blank = []
                yield line, cells
            else:
                (blank if reason == EMPTY else self.skipped[reason]).append(line)

    def describe_skipped_rows(self) -> str | None:
        """Return how many rows were skipped and why, or None if there were none."""
        return describe_skipped_lines(self.skipped)


def describe_skipped_lines(skipped: Mapping[str, Sequence[int]]) -> str | None:
    """Return a warning about the lines that were skipped for each reason, or None if there were none."""
    parts = [
        f"{len(lines):,} {reason} ({'first in ' if len(lines) > 1 else ''}line {min(lines)})"
        for reason, lines in skipped.items()
        if lines
    ]
    return f"skipped rows: {', '.join(parts)}" if parts else None


@lru_cache(maxsize=32)
def warn_once(path: Path, warning: str) -> None:
    """Log a warning about a file once, although validation and each run of a study read it."""
    log.warning("%s: %s", path, warning)


def warn_about_reading(path: Path, doubt: str | None) -> None:
    """Warn once about how a file was understood, if there is a doubt."""
    if doubt is not None:
        warn_once(path, f"warning: {doubt}")


def count_unit_rows(first_rows: Sequence[list[str]]) -> int:
    """Return how many rows at the top of a table have no reading, and words above columns of numbers.

    >>> count_unit_rows([["", "kW"], ["a", "1.5"], ["b", "2"]]), count_unit_rows([["a", "ERR"], ["a", "1"], ["b", "2"]])
    (1, 0)
    """
    count = next((index for index, row in enumerate(first_rows) if any(map(_READING.match, row))), 0)
    if not 0 < count <= _MAX_UNIT_ROWS:
        return 0
    below = [
        {cell.strip() for cell in column if not _NO_VALUE.fullmatch(cell.strip())}
        for column in zip_longest(*first_rows[count:], fillvalue="")
    ]
    numeric = {index for index, cells in enumerate(below) if 2 * len([*filter(_NUMBER.fullmatch, cells)]) > len(cells)}
    for position, row in enumerate(first_rows[:count]):
        # A dash stands for a quantity without a unit.
        words = {
            index for index, cell in enumerate(row) if cell.strip() == "-" or not _NO_VALUE.fullmatch(cell.strip())
        }
        recurs = any(cell.strip() in cells for cell, cells in zip(row, below, strict=False))
        if recurs or not words & numeric:
            return position
    return count


def count_summary_rows(columns: Sequence[TextColumn], last_rows: Sequence[list[str]], labels: Sequence[int]) -> int:
    """Return how many rows at the end of a table hold one word such as "Total" or "Average", and otherwise numbers.

    The word must not occur higher up in its column. In the columns `labels`, "average" is a class.
    """
    count = 0
    for position, row in enumerate(reversed(last_rows), start=1):
        words = [index for index, cell in enumerate(row) if _has_letters(cell) and not _RESULT.fullmatch(cell)]
        if len({row[index] for index in words}) != 1:  # A merged cell repeats its word.
            break
        column = words[0]
        word = row[words[0]]
        is_total = _TOTAL.fullmatch(word) and is_blank_row(row[:column])
        is_summary = is_total or (column not in labels and _SUMMARY.fullmatch(word))
        if not (is_summary or _STATISTIC.fullmatch(word)) or columns[column].tolist().count(word) > 1:
            break
        if is_summary or count:
            count = position
    return count


def _has_letters(cell: str) -> bool:
    return any(map(str.isalpha, cell))
