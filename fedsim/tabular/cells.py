"""Read a tabular file of any supported format into columns of text."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import islice
from pathlib import Path

import numpy as np

from fedsim.tabular import skipped_rows
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import AUTO_DIALECT, TableFormatCandidate, TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import (
    SAMPLE_ROWS,
    TableHeader,
    build_header_from_names,
    drop_trailing_empty_cells,
    find_header,
    find_single_column_header,
    normalize_column_name,
    strip_and_normalize_unicode,
)
from fedsim.tabular.json_rows import find_comment_lines
from fedsim.tabular.patterns import match_pattern
from fedsim.tabular.quoting import DelimitedBody
from fedsim.tabular.row_readers import LINE, FloatCell, Record, is_blank_row
from fedsim.tabular.skipped_rows import RowFilter
from fedsim.tabular.text_column import Ints, TextColumn
from fedsim.tabular.workbooks import UncomputedFormula, Worksheet

MIN_FAST_CHARACTERS = 1 << 20
"""A smaller file is read row by row in less time than it takes to import pyarrow."""
_HEADER_LIMIT_HINT = f"; the table must begin within the first {SAMPLE_ROWS} rows"
SPACES_HINT = '; if spaces separate the cells, set `delimiter: " "`'
_END_OF_CELL = "\x00"
_CHUNK_CELLS = 1 << 16
_MIN_WIDE_COLUMNS = 32


@dataclass(eq=False)
class TableCells:
    """The data rows of a table file, stored column by column as unparsed text.

    Attributes
    ----------
    names : the column names; an unnamed column has the name "".
    header_line : the line of the header.
    delimiter : None for a workbook and for JSON.
    lines : the line on which each row starts.
    irregular : the number of cells in each row that is shorter or longer than the header. Short rows are padded.
    float_columns : the columns with numbers such as 1.234 whose point is known to be a decimal mark.
    uncomputed : for each column that has formulas without a value, the row and the text of the first.
    skipped : a warning that says how many rows were skipped and why, and names a doubtful row that was kept.
    quote_warning : a warning that the file's quotes could be read in another way.
    header_hint : advice to add to an error about a missing column.
    """

    path: Path
    names: tuple[str, ...]
    header_line: int
    delimiter: str | None
    columns: Sequence[TextColumn] = ()
    lines: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    irregular: dict[int, int] = field(default_factory=dict)
    float_columns: set[int] = field(default_factory=set)
    uncomputed: dict[int, tuple[int, str]] = field(default_factory=dict)
    skipped: str | None = None
    quote_warning: str | None = None
    header_hint: str = ""

    def get_column(self, index: int) -> list[str]:
        """Return the cells of one column, as they appear in the file."""
        return self.require_values(index).tolist()

    def require_values(self, index: int) -> TextColumn:
        """Return a column. Raise ReadError if it has a formula without a value."""
        row, formula = self.uncomputed.get(index, (len(self.lines), ""))
        if row < len(self.lines):
            problem = f"the formula {formula[:60]} in the column {self.names[index]!r} has not been computed"
            advice = "open the workbook in a spreadsheet program, recalculate it and save it"
            raise ReadError(self.path, f"{problem}; {advice}", int(self.lines[row]))
        return self.columns[index]


def find_matching_columns(names: Sequence[str], name: str) -> list[int]:
    """Return the indices of the columns with this name. Without an exact match, case, spaces, `-` and `_` are ignored.

    >>> find_matching_columns(["a", "A", "Start S"], "A"), find_matching_columns(["a", "A", "Start S"], "start_s")
    ([1], [2])
    """
    if names.count(name) == 1:
        return [names.index(name)]
    key = normalize_column_name(name)
    exact = [index for index, column in enumerate(names) if column == name]
    return exact or [index for index, column in enumerate(names) if column and normalize_column_name(column) == key]


def select_columns(names: Sequence[str], name: str) -> list[int]:
    """Return the columns with this name, or else those that it matches as a pattern.

    >>> select_columns(["a*b", "a:b"], "a*b"), select_columns(["a*b", "a:b"], "a*")
    ([0], [0, 1])
    """
    return find_matching_columns(names, name) or match_pattern(names, name)


def read_cells(
    path: Path,
    expected: Sequence[str],
    dialect: TableFormatOptions = AUTO_DIALECT,
    *,
    row_names: bool = False,
    units: bool = False,
    candidates: list[TableFormatCandidate] | None = None,
    needs_all: bool = True,
) -> TableCells:
    """Read a table. Skip titles above the header, comments, empty rows, repeated headers and final rows of totals.

    Parameters
    ----------
    path : a delimited text file, JSON, JSON Lines or an Excel workbook; it may be compressed.
    expected : column names by which the header is recognized. The caller must check that the result has them.
    dialect : the parts of the format that should not be detected.
    row_names : whether rows may start with a name that has no cell in the header, as R's `write.table` writes them.
    units : whether to skip rows of units under the header.
    candidates : the file, if the caller has already opened it. The list is emptied, to free its text.
    needs_all : if false, a wide table's columns besides `expected` are parsed only on demand, from the file again.

    Raises
    ------
    ReadError : the file cannot be read, has no rows, or has several sheets with the expected columns.
    """
    has_texts = bool(dialect.text_columns)
    candidates = candidates or list_table_format_candidates(path, dialect)
    header, candidate, sample = _choose_format(path, expected, dialect, candidates)
    candidates.clear()
    above = sample[: header.start if dialect.columns else header.start - 1]
    if candidate.worksheet and not dialect.columns:
        header = _extend_merged_header(header, candidate.worksheet)
    written = header.names
    if row_names and not (has_texts and len(written) == 1) and _has_row_names(sample[header.start :], len(written)):
        header = replace(header, names=("", *written))
    cells = TableCells(path, header.names, header.line, candidate.delimiter)
    if not header.is_match and len(sample) == SAMPLE_ROWS and not candidate.is_json:
        cells.header_hint = _HEADER_LIMIT_HINT
    rows = RowFilter(written, len(header.names), has_texts, candidate.is_json)
    rows.skipped[skipped_rows.ABOVE] += [line for line, row in above if not is_blank_row(row)]

    if candidate.delimiter is not None:
        body = _locate_body(path, header, candidate, sample, dialect)
        # The candidate holds a second copy of the text.
        del candidate
        if needs_all or not _read_expected_columns(cells, body, rows, expected, dialect):
            _read_delimited_rows(cells, body, rows)
    else:
        records: Iterable[Record] = islice(candidate.records(), header.start, None)
        if candidate.worksheet:
            width = sum(map(bool, written))
            notes = rows.skipped[skipped_rows.MERGED] = candidate.worksheet.fill_merged_cells(header.start + 1, width)
            records = (record for record in records if record[0] not in notes)
        elif candidate.is_json:
            rows.skipped[skipped_rows.COMMENT] += find_comment_lines(candidate.text)
        _store_rows(cells, rows.filter(records), has_texts=has_texts, is_sheet=candidate.sheet is not None)
    if units and not (has_texts or dialect.columns or rows.is_json):
        kept = set(cells.lines[:SAMPLE_ROWS].tolist())
        if count := skipped_rows.count_unit_rows([row for line, row in sample if line in kept]):
            rows.skipped[skipped_rows.UNITS] += _remove_first_rows(cells, count)
    count = _count_summary_rows(cells, expected) if len(cells.lines) else 0
    doubt = None
    if count and not has_texts:
        rows.skipped[skipped_rows.SUMMARY] += _remove_last_rows(cells, count)
    elif count and len(cells.names) > 1:
        doubt = f"line {cells.lines[-1]} is read as an example; remove it if it holds totals or averages"
    cells.skipped = "; ".join(filter(None, (rows.describe_skipped_rows(), doubt))) or None
    return cells


def _choose_format(
    path: Path, expected: Sequence[str], dialect: TableFormatOptions, candidates: Sequence[TableFormatCandidate]
) -> tuple[TableHeader, TableFormatCandidate, list[Record]]:
    """Return the likeliest header, the delimiter or sheet that gives it, and the first rows."""
    parses: list[tuple[TableHeader, TableFormatCandidate, list[Record]]] = []
    hint = ""
    for candidate in candidates:
        sample: list[Record] = []
        with suppress(ReadError):  # With a wrong delimiter, quotes may seem unbalanced.
            sample.extend(islice(candidate.records(), SAMPLE_ROWS))
        hint = _HEADER_LIMIT_HINT if len(sample) == SAMPLE_ROWS else hint
        header = None
        if dialect.columns:
            header = build_header_from_names(sample, dialect.columns, has_texts=bool(dialect.text_columns))
        elif dialect.text_columns == tuple(expected):
            header = find_single_column_header(sample, expected[0])
        header = header or find_header(sample, expected)
        if header is None:
            next(candidate.records(), None)  # If an error cut the sample short, this raises it.
        else:
            parses.append((header, candidate, sample))
            # No other delimiter can have a higher score.
            if header.score == (True, True, 1.0) and candidate.sheet is None:
                break
    if not parses:
        raise ReadError(path, f"is empty; it needs the columns {', '.join(expected)}{hint}", 1)
    sheets = [candidate.sheet for header, candidate, _ in parses if header.is_match and candidate.sheet]
    if len(sheets) > 1:
        raise ReadError(path, f"the sheets {', '.join(sheets)} all have the expected columns", option="sheet")
    header, candidate, sample = max(parses, key=lambda parse: parse[0].score)
    if dialect.columns and not header.is_match:
        header, candidate, sample = max(parses, key=lambda parse: len(parse[2][parse[0].start][1]))
        message = f"has {len(sample[header.start][1])} columns, but `columns` lists {len(dialect.columns)} names"
        hint += SPACES_HINT if len(sample[header.start][1]) == 1 else ""
        raise ReadError(path, message + hint, header.line, "columns")
    return header, candidate, sample


def _extend_merged_header(header: TableHeader, sheet: Worksheet) -> TableHeader:
    """Return the header with the lowest name in each column, if merged cells make it several lines high."""
    last = min(sheet.find_last_header_line(header.line), len(sheet.rows))
    names = dict(enumerate(header.names))
    for _, cells in sheet.rows[header.line : last]:
        names |= {index: strip_and_normalize_unicode(cell) for index, cell in enumerate(cells) if cell.strip()}
    return replace(header, start=last, names=tuple(names.get(index, "") for index in range(max(names) + 1)))


def _has_row_names(sample: Sequence[Record], width: int) -> bool:
    rows = [cells for _, cells in sample if not is_blank_row(cells)]
    is_wider = all(len(cells) == width + 1 for cells in rows) and any(cells[-1].strip() for cells in rows)
    return is_wider and len({cells[0] for cells in rows}) == len(rows)


def _locate_body(
    path: Path, header: TableHeader, candidate: TableFormatCandidate, sample: list[Record], dialect: TableFormatOptions
) -> DelimitedBody:
    assert candidate.delimiter is not None
    delimiter = candidate.delimiter
    first_line = header.line
    if not dialect.columns:  # A quoted name may have line breaks.
        first_line += len(LINE.findall(" ".join(sample[header.start - 1][1]) + " "))
    above = [match[0] for match in islice(LINE.finditer(candidate.text), first_line - 1)]
    written = "".join(above[header.line - 1 :])
    has_texts = bool(dialect.text_columns)
    is_padded = has_texts and written.count(f"{delimiter} ") == written.count(delimiter) > 0
    text = candidate.text[sum(map(len, above)) :]
    body = DelimitedBody(path, text, first_line, delimiter, len(header.names), dialect.quoting, has_texts, is_padded)
    if not written.startswith('"'):
        body.detect_unquoted_tabs()
    return body


def _suits_pyarrow(body: DelimitedBody) -> bool:
    return len(body.text) >= MIN_FAST_CHARACTERS and body.width > 1 and not body.is_padded


def _read_expected_columns(
    cells: TableCells, body: DelimitedBody, rows: RowFilter, expected: Sequence[str], dialect: TableFormatOptions
) -> bool:
    """Read a wide, clean table without parsing its other columns yet. Return whether it is one."""
    if body.width < _MIN_WIDE_COLUMNS or not _suits_pyarrow(body):
        return False
    from fedsim.tabular.arrow_reader import read_some_columns

    path = body.path
    names = cells.names
    without_text = replace(body, text="")

    @cache
    def read_all() -> Sequence[TextColumn]:
        lines = LINE.findall(list_table_format_candidates(path, dialect)[0].text)
        whole = TableCells(path, names, 0, without_text.delimiter)
        _read_delimited_rows(whole, replace(without_text, text="".join(lines[without_text.first_line - 1 :])), rows)
        return whole.columns

    wanted = [index for name in expected for index in find_matching_columns(cells.names, name)]
    columns = read_some_columns(body.text, body.delimiter, rows, wanted, lambda index: read_all()[index].tolist())
    if columns is not None:
        cells.columns = columns
        cells.lines = np.arange(len(columns[0].to_arrow()), dtype=np.int64) + body.first_line
    return columns is not None


def _read_delimited_rows(cells: TableCells, body: DelimitedBody, rows: RowFilter) -> None:
    columns = None
    if _suits_pyarrow(body):
        from fedsim.tabular.arrow_reader import read_clean_columns

        columns = read_clean_columns(body.text, body.delimiter, rows, quoting=body.quoting is not False)
    if columns is None:
        _store_rows(cells, rows.filter(body.iterate_records()), has_texts=body.has_texts, is_sheet=False)
    else:
        cells.columns = columns
        cells.lines = np.arange(len(columns[0]), dtype=np.int64) + body.first_line
    cells.quote_warning = body.note


def _store_rows(cells: TableCells, rows: Iterable[Record], *, has_texts: bool, is_sheet: bool) -> None:
    """Store the rows by column, in chunks of joined cells. One string per cell would need ten times the memory."""
    width = len(cells.names)
    named = len(drop_trailing_empty_cells(list(cells.names)))
    chunk_rows = max(64, _CHUNK_CELLS // width)
    chunks: list[list[str | tuple[str, ...]]] = [[] for _ in range(width)]
    lines = array("q")
    pending: list[list[str]] = []

    def flush() -> None:
        for index, column in enumerate(zip(*pending, strict=True)):
            joined = _END_OF_CELL.join(column)
            if cells.delimiter is None:
                _note_typed_cells(cells, index, column, len(lines) - len(pending))
            if joined.count(_END_OF_CELL) >= len(column):  # A JSON string can hold any character.
                chunks[index].append(column)
            else:
                chunks[index].append(joined if has_texts else joined.replace("\r\n", "\n"))
        pending.clear()

    for line, row in rows:
        if len(row) != width:
            # A workbook does not store the empty cells at the end of a row.
            if len(drop_trailing_empty_cells(row)) > width or (len(row) < named and not is_sheet):
                cells.irregular[len(lines)] = len(row)
            row = (row + [""] * width)[:width]
        pending.append(row)
        lines.append(line)
        if len(pending) == chunk_rows:
            flush()
    flush()
    cells.columns = [TextColumn(partial(_split_chunks, column)) for column in chunks]
    cells.lines = np.array(lines, np.int64)


def _split_chunks(chunks: Iterable[str | tuple[str, ...]]) -> list[str]:
    cells: list[str] = []
    for chunk in chunks:
        cells += chunk.split(_END_OF_CELL) if isinstance(chunk, str) else chunk
    return cells


def _note_typed_cells(cells: TableCells, index: int, column: Sequence[str], first_row: int) -> None:
    types = list(map(type, column))
    if FloatCell in types:
        cells.float_columns.add(index)
    if UncomputedFormula in types:
        row = types.index(UncomputedFormula)
        cells.uncomputed.setdefault(index, (first_row + row, column[row]))


def _count_summary_rows(cells: TableCells, expected: Sequence[str]) -> int:
    """Return the number of rows of totals or averages at the end of a table."""
    last = range(len(cells.lines))[-skipped_rows.MAX_SUMMARY_ROWS :]
    last_rows = list(map(list, zip(*(column.take(last) for column in cells.columns), strict=True)))
    labels = select_columns(cells.names, expected[0]) if len(expected) == 1 else []
    return skipped_rows.count_summary_rows(cells.columns, last_rows, labels)


def _remove_first_rows(cells: TableCells, count: int) -> list[int]:
    """Remove rows from the top of a table, and return their lines."""
    removed: list[int] = cells.lines[:count].tolist()
    cells.columns = [column.skip(count) for column in cells.columns]
    cells.lines = cells.lines[count:]
    cells.irregular = {row - count: length for row, length in cells.irregular.items() if row >= count}
    cells.uncomputed = {index: (max(0, row - count), text) for index, (row, text) in cells.uncomputed.items()}
    return removed


def _remove_last_rows(cells: TableCells, count: int) -> list[int]:
    """Remove rows from the end of a table, and return their lines."""
    kept = len(cells.lines) - count
    removed: list[int] = cells.lines[kept:].tolist()
    cells.columns = [column.head(kept) for column in cells.columns]
    cells.lines = cells.lines[:kept]
    cells.irregular = {row: length for row, length in cells.irregular.items() if row < kept}
    return removed
