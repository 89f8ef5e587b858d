"""Open a table file, and list the ways in which it could be split into rows."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from fedsim.tabular.decoding import decode, is_workbook, read_bytes
from fedsim.tabular.errors import ReadError
from fedsim.tabular.json_rows import is_json, iterate_json_records
from fedsim.tabular.row_readers import Record, iterate_text_records
from fedsim.tabular.workbooks import Worksheet, read_worksheets

DELIMITERS = (",", ";", "\t", "|")
"""The cell delimiters that the table reader detects automatically."""
_SEP_LINE = re.compile(r'"?sep=(.)"?[,;\t]*(?=[\r\n])', re.IGNORECASE)


@dataclass(frozen=True)
class TableFormatOptions:
    """The user's options for a table file. None means UTF-8, or that the option is detected."""

    encoding: str | None = None
    delimiter: str | None = None
    sheet: str | None = None
    columns: tuple[str, ...] | None = None
    """The column names of a file without a header."""
    quoting: bool | None = None
    text_columns: tuple[str, ...] = ()
    """The columns of free text. If there are any, cells are kept as written, and no row is taken for totals."""


AUTO_DIALECT = TableFormatOptions()


@dataclass(frozen=True)
class TableFormatCandidate:
    """One way to split a table file into rows: `text` with a delimiter, `text` as JSON, or a sheet."""

    records: Callable[[], Iterator[Record]]
    text: str = ""
    delimiter: str | None = None
    sheet: str | None = None
    worksheet: Worksheet | None = None

    @property
    def is_json(self) -> bool:
        """Whether the rows are JSON values."""
        return self.delimiter is None and self.sheet is None


def list_table_format_candidates(path: Path, dialect: TableFormatOptions = AUTO_DIALECT) -> list[TableFormatCandidate]:
    """Open a table file and return the possible ways to parse it, one per delimiter or sheet, the likeliest first.

    Raises
    ------
    ReadError : the file cannot be read or decoded.
    """
    content = read_bytes(path)
    if is_workbook(content):
        sheets = read_worksheets(content, path, dialect.sheet)
        return [TableFormatCandidate(one.rows.__iter__, sheet=name, worksheet=one) for name, one in sheets.items()]
    if dialect.sheet is not None:
        raise ReadError(path, "is not an Excel workbook; remove `sheet`", option="sheet")
    if content.startswith(b"\x93NUMPY"):
        raise ReadError(path, "is a NumPy array, and no table; save it as CSV, for example with `numpy.savetxt`")
    if content.startswith(b"\xd0\xcf\x11\xe0"):
        raise ReadError(path, "is an old or encrypted Excel file; save it as .xlsx without a password, or as CSV")
    text = decode(content, path, dialect.encoding)
    suffixes = {suffix.lower() for suffix in path.suffixes}
    if is_json(text, suffixes):
        return [TableFormatCandidate(partial(iterate_json_records, text, path, dialect.text_columns), text)]
    delimiters: Sequence[str] = (
        sorted(DELIMITERS, key=lambda delimiter: delimiter != "\t") if ".tsv" in suffixes else DELIMITERS
    )
    if hint := _SEP_LINE.match(text):
        # The line stays, empty, so that line numbers are right.
        text = text[hint.end() :]
        delimiters = [hint[1]]
    if dialect.delimiter is not None:
        delimiters = [dialect.delimiter]
    quoting = dialect.quoting is not False
    return [
        TableFormatCandidate(partial(iterate_text_records, text, delimiter, path, quoting=quoting), text, delimiter)
        for delimiter in delimiters
    ]
