"""Find the header of a table, and with it the delimiter or the sheet.

The caller knows some column names, such as the label. Searching for them is more reliable than guessing the format from
character counts.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain

from fedsim.tabular.patterns import is_pattern, match_pattern
from fedsim.tabular.row_readers import Record, is_blank_row

SAMPLE_ROWS = 200
"""The number of rows at the top of a table file that are searched for the header."""
_FRACTION = re.compile(r"\s*[-+]?[0-9]*[.,][0-9]+\s*")


@dataclass(frozen=True)
class TableHeader:
    """A candidate header row of a table file, with its position and column names.

    Each possible delimiter or Excel sheet gives one candidate, and the likeliest candidate is used.

    Attributes
    ----------
    start : the index of the first data row, counting title rows and the header row.
    line : the line of the header.
    names : the column names; an unnamed column has the name "".
    is_match : whether the header has the expected column names. For a file without a header row, whether the rows
        have the expected number of cells.
    regularity : the share of the rows below that have as many cells as the header.
    """

    start: int
    line: int
    names: tuple[str, ...]
    is_match: bool
    regularity: float

    @property
    def score(self) -> tuple[bool, bool, float]:
        """A score for how likely this row is to be the table's real header.

        fedsim tries each possible delimiter or Excel sheet, and uses the one whose header has the highest score.
        """
        return self.is_match, len(self.names) > 1, self.regularity


def strip_and_normalize_unicode(text: str) -> str:
    r"""Return text without surrounding spaces, and with accented letters in one form (Unicode NFC).

    >>> strip_and_normalize_unicode(" Su\u0308d ") == "Süd"
    True
    """
    return unicodedata.normalize("NFC", text.strip())


@lru_cache(maxsize=1 << 12)
def normalize_column_name(name: str) -> str:
    """Normalize a column name for comparison: remove case, spaces, hyphens, underscores and NumPy's leading `# `.

    >>> normalize_column_name(" Start S"), normalize_column_name("start_s")
    ('starts', 'starts')
    """
    return re.sub(r"^# |[\s_-]+", "", unicodedata.normalize("NFKC", name).casefold())


def drop_trailing_empty_cells(cells: list[str]) -> list[str]:
    """Return a row's cells without the empty ones at the end."""
    end = len(cells)
    while end and not cells[end - 1].strip():
        end -= 1
    return cells[:end]


def is_comment_row(cells: list[str], width: int) -> bool:
    """Return whether a table row is a `#` comment. A row such as `#ff0000,3` that fills all columns is data.

    >>> is_comment_row(["# from 2024", ""], 2), is_comment_row(["#ff0000", "3"], 2)
    (True, False)
    >>> is_comment_row(["# one", " two"], 2)
    True
    """
    first = cells[0].lstrip()
    if not first.startswith(("#", "```")):
        return False
    is_prose = first.startswith("# ") and all(cell[:1] == " " and cell[1:2].isalpha() for cell in cells[1:])
    return is_prose or is_blank_row(cells[1:]) or not len(drop_trailing_empty_cells(cells)) <= width <= len(cells)


def find_header(sample: Sequence[Record], expected: Sequence[str]) -> TableHeader | None:
    """Find a table's header: the first row with the `expected` column names or patterns, or else the likeliest row.

    Return None if all rows are blank.
    """
    rows = [(index, cells) for index, (_, cells) in enumerate(sample) if not is_blank_row(cells)]
    if not rows:
        return None
    wanted = {normalize_column_name(name) for name in expected}
    named = (row for row in rows if wanted <= set(map(normalize_column_name, row[1])))
    matched = (row for row in rows if all(match_pattern([*map(str.strip, row[1])], name) for name in expected))
    for index, cells in chain(named, matched if any(map(is_pattern, expected)) else ()):
        if _count_nonempty_cells(cells) > 1 and _are_rows_titles_or_comments(sample[:index], cells):
            header = _build_header(sample, index, cells, is_match=True)
            if header.regularity or not cells[0].startswith("#"):
                return header
    width = Counter(len(cells) for _, cells in rows).most_common(1)[0][0]
    full = (
        row
        for row in rows
        if len(row[1]) == width and _count_nonempty_cells(row[1]) > 1 and not is_comment_row(row[1], width)
    )
    return _build_header(sample, *next(full, rows[0]), is_match=False)


def find_single_column_header(sample: Sequence[Record], name: str) -> TableHeader | None:
    """Return the header of a table that has only the column `name`, or None for any other table."""
    for index, (_, cells) in enumerate(sample):
        if not is_blank_row(cells) and not cells[0].startswith("#"):
            is_match = list(map(normalize_column_name, cells)) == [normalize_column_name(name)]
            return replace(_build_header(sample, index, cells, is_match=True), regularity=1.0) if is_match else None
    return None


def build_header_from_names(
    sample: Sequence[Record], names: Sequence[str], *, has_texts: bool = False
) -> TableHeader | None:
    """Build a header from the user's column names, for a table file without a header row. Skip any title rows."""
    rows = [(index, cells) for index, (_, cells) in enumerate(sample) if not is_blank_row(cells)]
    if not rows:
        return None
    if has_texts and len(names) == 1:
        return TableHeader(rows[0][0], sample[rows[0][0]][0], tuple(names), is_match=True, regularity=1.0)
    data = (
        (index, cells)
        for index, cells in rows
        if (has_texts and len(cells) == len(names))
        or (_count_nonempty_cells(cells) > 1 and not is_comment_row(cells, len(names)))
    )
    start, first = next(data, rows[0])
    is_match = len(drop_trailing_empty_cells(first)) <= len(names) <= len(first)
    return TableHeader(
        start, sample[start][0], tuple(names), is_match, _compute_share_of_rows_with_width(sample[start:], len(names))
    )


def _build_header(sample: Sequence[Record], index: int, cells: list[str], *, is_match: bool) -> TableHeader:
    names = tuple(map(strip_and_normalize_unicode, cells))
    return TableHeader(
        index + 1,
        sample[index][0],
        names,
        is_match,
        _compute_share_of_rows_with_width(sample[index + 1 :], len(drop_trailing_empty_cells(cells))),
    )


def _compute_share_of_rows_with_width(records: Sequence[Record], width: int) -> float:
    rows = [cells for _, cells in records if not is_blank_row(cells)]
    return sum(len(drop_trailing_empty_cells(cells)) <= width <= len(cells) for cells in rows) / max(1, len(rows))


def _count_nonempty_cells(cells: list[str]) -> int:
    return sum(1 for cell in cells if cell.strip())


def _are_rows_titles_or_comments(above: Sequence[Record], header: list[str]) -> bool:
    """Return whether the rows above a possible header are titles and comments, so that skipping them loses no data."""
    uncommented = [cells for _, cells in above if is_blank_row(cells) or not cells[0].lstrip().startswith("#")]
    rows = [cells for cells in uncommented if not is_blank_row(cells)]
    if not rows:
        return True
    if any(map(_FRACTION.fullmatch, header)):  # This is a data row in which a value equals a column name.
        return False
    is_set_apart = is_blank_row(uncommented[-1]) and len(rows) < 3
    return is_set_apart or all(_count_nonempty_cells(cells) < _count_nonempty_cells(header) for cells in rows)
