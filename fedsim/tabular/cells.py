"""Read a tabular file of any supported format into columns of text."""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.tabular.decoding import decode, is_excel_workbook, read_bytes
from fedsim.tabular.errors import ReadError
from fedsim.tabular.header import (
    SAMPLE_ROWS,
    TableHeader,
    build_header_from_names,
    drop_trailing_empty_cells,
    find_header,
    is_comment_row,
    normalize_column_name,
)
from fedsim.tabular.row_readers import Record, is_blank_row, iterate_json_records, iterate_text_records, read_worksheets

DELIMITERS = (",", ";", "\t", "|")
"""The cell delimiters that the table reader detects automatically."""
_SEP_LINE = re.compile(r'"?sep=(.)"?[,;\t]*(?=[\r\n])', re.IGNORECASE)
_TOTAL = re.compile(r"\s*(grand total|totals?|sum):?\s*", re.IGNORECASE)
_END_OF_CELL = "\x00"
_CHUNK_CELLS = 1 << 16


@dataclass(frozen=True)
class TableFormatOptions:
    """The format options that the user gave for a table file. An option that is None is detected automatically."""

    encoding: str | None = None
    delimiter: str | None = None
    sheet: str | None = None
    columns: tuple[str, ...] | None = None
    """The column names of a file without a header."""


AUTO_DIALECT = TableFormatOptions()


@dataclass(frozen=True)
class TableFormatCandidate:
    """One possible way to parse a table file into rows: with a certain delimiter, or from a certain Excel sheet."""

    records: Callable[[], Iterator[Record]]
    delimiter: str | None = None
    sheet: str | None = None


@dataclass(frozen=True, eq=False)
class TableCells:
    """The data rows of a table file, stored column by column as unparsed text.

    Attributes
    ----------
    names : the column names; an unnamed column has the name "".
    header_line : the line of the header.
    lines : the line on which each row starts.
    delimiter : None for a workbook and for JSON Lines.
    irregular : the number of cells in each row that is shorter or longer than the header. Short rows are padded.
    total_line : the line of a row of totals at the end, which was left out.
    """

    path: Path
    names: tuple[str, ...]
    header_line: int
    lines: npt.NDArray[np.int64]
    delimiter: str | None
    irregular: dict[int, int]
    total_line: int | None
    _chunks: list[list[str]]
    """Each column in chunks of joined cells. One Python string per cell would need ten times the memory."""

    def get_column(self, index: int) -> list[str]:
        """Return the cells of one column of a table file as text, exactly as they appear in the file."""
        chunks = self._chunks[index]
        return _END_OF_CELL.join(chunks).split(_END_OF_CELL) if chunks else []


def find_matching_columns(names: Sequence[str], name: str) -> list[int]:
    """Return the indices of the columns with this name. Without an exact match, case, spaces, `-` and `_` are ignored.

    >>> find_matching_columns(["a", "A", "Start S"], "A"), find_matching_columns(["a", "A", "Start S"], "start_s")
    ([1], [2])
    """
    exact = [index for index, column in enumerate(names) if column == name]
    return exact or [
        index
        for index, column in enumerate(names)
        if column and normalize_column_name(column) == normalize_column_name(name)
    ]


def list_table_format_candidates(path: Path, dialect: TableFormatOptions = AUTO_DIALECT) -> list[TableFormatCandidate]:
    """Open a table file and return the possible ways to parse it, one per delimiter or sheet, the likeliest first.

    Raises
    ------
    ReadError : the file cannot be read or decoded.
    """
    content = read_bytes(path)
    if is_excel_workbook(content):
        sheets = read_worksheets(content, path, dialect.sheet)
        return [TableFormatCandidate(rows.__iter__, sheet=name) for name, rows in sheets.items()]
    if dialect.sheet is not None:
        raise ReadError(path, "is not an Excel workbook; remove `sheet`", option="sheet")
    text = decode(content, path, dialect.encoding)
    if _END_OF_CELL in text:
        raise ReadError(path, "is not a text file")
    suffixes = {suffix.lower() for suffix in path.suffixes}
    if suffixes & {".jsonl", ".ndjson"} or re.match(r'\s*\{\s*"', text):
        return [TableFormatCandidate(partial(iterate_json_records, text, path))]
    delimiters: Sequence[str] = (
        sorted(DELIMITERS, key=lambda delimiter: delimiter != "\t") if ".tsv" in suffixes else DELIMITERS
    )
    if hint := _SEP_LINE.match(text):
        text, delimiters = text[hint.end() :], [hint[1]]  # The line stays, empty, so that line numbers are right.
    if dialect.delimiter is not None:
        delimiters = [dialect.delimiter]
    return [
        TableFormatCandidate(partial(iterate_text_records, text, delimiter, path), delimiter=delimiter)
        for delimiter in delimiters
    ]


def read_cells(
    path: Path, expected: Sequence[str], dialect: TableFormatOptions = AUTO_DIALECT, *, row_names: bool = False
) -> TableCells:
    """Read a table. Skip titles above the header, comments, empty rows, repeated headers and a final row of totals.

    Parameters
    ----------
    path : a delimited text file, JSON Lines or an Excel workbook; it may be compressed.
    expected : column names by which the header is recognized. The caller must check that the result has them.
    dialect : the parts of the format that should not be detected.
    row_names : whether rows may start with a name that has no cell in the header, as R's `write.table` writes them.

    Raises
    ------
    ReadError : the file cannot be read, has no rows, or has several sheets with the expected columns.
    """
    parses: list[tuple[TableHeader, TableFormatCandidate, list[Record]]] = []
    for candidate in list_table_format_candidates(path, dialect):
        sample: list[Record] = []
        with suppress(ReadError):  # With a wrong delimiter, quotes may seem unbalanced.
            sample.extend(islice(candidate.records(), SAMPLE_ROWS))
        header = build_header_from_names(sample, dialect.columns) if dialect.columns else find_header(sample, expected)
        if header is None:
            next(candidate.records(), None)  # If an error cut the sample short, this raises it.
        else:
            parses.append((header, candidate, sample))
    if not parses:
        raise ReadError(path, f"is empty; it needs the columns {', '.join(expected)}", 1)
    sheets = [candidate.sheet for header, candidate, _ in parses if header.is_match and candidate.sheet]
    if len(sheets) > 1:
        raise ReadError(path, f"the sheets {', '.join(sheets)} all have the expected columns", option="sheet")
    header, candidate, sample = max(parses, key=lambda parse: parse[0].score)
    if dialect.columns and not header.is_match:
        header, candidate, sample = max(parses, key=lambda parse: len(parse[2][parse[0].start][1]))
        message = f"has {len(sample[header.start][1])} columns, but `columns` lists {len(dialect.columns)} names"
        raise ReadError(path, message, header.line, "columns")
    written = header.names
    if row_names and _has_row_names(sample[header.start :], len(written)):
        header = replace(header, names=("", *written))
    rows: Iterable[Record] = islice(candidate.records(), header.start, None)
    is_json = candidate.delimiter is None and candidate.sheet is None
    rows = _iterate_data_rows(rows, written, len(header.names), has_comments=not is_json)  # JSON's are already skipped.
    return _transpose_rows_to_columns(path, header, candidate, rows)


def _has_row_names(sample: Sequence[Record], width: int) -> bool:
    rows = [cells for _, cells in sample if not is_blank_row(cells)]
    is_wider = all(len(cells) == width + 1 for cells in rows) and any(cells[-1].strip() for cells in rows)
    return is_wider and len({cells[0] for cells in rows}) == len(rows)


def _iterate_data_rows(
    records: Iterable[Record], names: Sequence[str], width: int, *, has_comments: bool
) -> Iterator[Record]:
    keys = list(map(normalize_column_name, drop_trailing_empty_cells(list(names))))
    first_name = names[0].casefold()
    for line, cells in records:
        first = cells[0].strip() if cells else ""
        if not first and is_blank_row(cells):
            continue
        if has_comments and first.startswith(("#", "```")) and is_comment_row(cells, width):
            continue
        if first.casefold() == first_name and _is_repeated_header_row(cells, keys):
            continue
        yield line, cells


def _is_repeated_header_row(cells: list[str], keys: list[str]) -> bool:
    return len(cells) >= len(keys) and all(
        normalize_column_name(cell) == key for cell, key in zip(cells, keys, strict=False)
    )


def _transpose_rows_to_columns(
    path: Path, header: TableHeader, candidate: TableFormatCandidate, rows: Iterable[Record]
) -> TableCells:
    width, named = len(header.names), len(drop_trailing_empty_cells(list(header.names)))
    chunks: list[list[str]] = [[] for _ in range(width)]
    lines, irregular = array("q"), {}
    pending: list[list[str]] = []

    def flush() -> None:
        for chunk, column in zip(chunks, zip(*pending, strict=True), strict=False):
            chunk.append(_END_OF_CELL.join(column).replace("\r\n", "\n"))
        pending.clear()

    for line, cells in rows:
        if len(pending) * width >= _CHUNK_CELLS and len(pending) >= 64:
            flush()
        if len(cells) != width:
            # A workbook does not store the empty cells at the end of a row.
            if len(drop_trailing_empty_cells(cells)) > width or (len(cells) < named and candidate.sheet is None):
                irregular[len(lines)] = len(cells)
            cells = (cells + [""] * width)[:width]
        pending.append(cells)
        lines.append(line)
    total_line = None
    if len(pending) > 0 and _is_totals_row(pending[-1], pending[:-1]):
        pending.pop()
        total_line = lines.pop()
        irregular.pop(len(lines), None)
    flush()
    return TableCells(
        path, header.names, header.line, np.array(lines, np.int64), candidate.delimiter, irregular, total_line, chunks
    )


def _is_totals_row(last: list[str], above: list[list[str]]) -> bool:
    """Return whether a table's last row holds totals: a word such as "Total", followed only by numbers.

    The word must not occur higher up in the same column.
    """
    filled = [index for index, cell in enumerate(last) if cell.strip()]
    if not filled or not _TOTAL.fullmatch(last[filled[0]]):
        return False
    is_new = all(row[filled[0]] != last[filled[0]] for row in above)
    return is_new and not any(character.isalpha() for index in filled[1:] for character in last[index])
