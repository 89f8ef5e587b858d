"""Split delimited text, JSON Lines or a worksheet into records: a line number and the cells as text."""

from __future__ import annotations

import csv
import io
import json
import re
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedsim.tabular.errors import ReadError

Record = tuple[int, list[str]]
"""One row of a table file: the number of the line on which it starts (from 1), and its cells."""

ANY_DELIMITER = "any"
"""A special delimiter for edge lists, which matches spaces, a tab, a comma, a semicolon or `|`. With it, a `#` starts a
comment anywhere in a line."""

_LINE = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
_ANY_SEPARATOR = re.compile(r"\s*[,;|]\s*|\s+")
_MAX_CELL = 1 << 30


def is_blank_row(cells: list[str]) -> bool:
    """Return whether all cells of a table row are empty or hold only spaces."""
    return not any(map(str.strip, cells))


def iterate_text_records(text: str, delimiter: str, path: Path) -> Iterator[Record]:
    r"""Yield (line number, cells) for each row of delimited text, such as CSV. Cells may be quoted as in RFC 4180.

    >>> list(iterate_text_records('a;"b\n;c"\r\n1;2', ";", Path("a.csv")))
    [(1, ['a', 'b\n;c']), (3, ['1', '2'])]
    """
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL))
    lines = enumerate((match[0] for match in _LINE.finditer(text)), start=1)
    for number, line in lines:
        if delimiter == ANY_DELIMITER:
            yield number, _ANY_SEPARATOR.split(line.partition("#")[0].replace('"', "").strip())
        elif '"' not in line:
            line = line.rstrip("\r\n")
            yield number, line.split() if delimiter == " " else line.split(delimiter)
        else:
            # A quote in a comment must not swallow the lines below it.
            source = [line] if line.startswith("# ") else _iterate_lines_of_csv_row(line, lines, path, number)
            yield number, next(csv.reader(source, delimiter=delimiter, skipinitialspace=True))


def _iterate_lines_of_csv_row(first: str, lines: Iterator[tuple[int, str]], path: Path, number: int) -> Iterator[str]:
    """Yield the lines of one CSV row. A row continues on the next line if a quoted cell contains a line break."""
    yield first
    for _, line in lines:
        yield line
    raise ReadError(path, 'a quote (") opens here and never closes', number)


def iterate_json_records(text: str, path: Path) -> Iterator[Record]:
    """Yield (line number, cells) for each row of a JSON Lines file.

    If the rows are JSON objects, a header row with all their keys is yielded first.
    """
    names = dict.fromkeys(name for _, row in _iterate_json_rows(text, path) if isinstance(row, dict) for name in row)
    if names:
        yield 1, list(names)
    for number, row in _iterate_json_rows(text, path):
        yield number, [_format_cell(value) for value in (map(row.get, names) if isinstance(row, dict) else row)]


def _iterate_json_rows(text: str, path: Path) -> Iterator[tuple[int, dict[str, Any] | list[Any]]]:
    for number, match in enumerate(_LINE.finditer(text), start=1):
        if not match[0].strip() or match[0].startswith(("#", "//", "```")):
            continue
        try:
            row = json.loads(match[0])
        except (ValueError, RecursionError) as error:
            raise ReadError(path, f"is not valid JSON Lines: {getattr(error, 'msg', error)}", number) from None
        if not isinstance(row, dict | list):
            raise ReadError(path, "each line of JSON Lines must be an object or a list", number)
        yield number, row


def read_worksheets(content: bytes, path: Path, only: str | None = None) -> dict[str, list[Record]]:
    """Return the rows of each visible sheet of an Excel workbook, by sheet name.

    If `only` names a sheet, only that sheet is read. A cell with a formula gives its computed value.
    """
    import openpyxl

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # openpyxl warns about styles and extensions, which do not matter here.
            book = openpyxl.load_workbook(io.BytesIO(content), read_only=True, data_only=True)
            sheets = {}
            for sheet in book.worksheets:
                if sheet.title == only or (only is None and sheet.sheet_state == "visible"):
                    sheet.reset_dimensions()  # Some programs write a wrong size.
                    rows = enumerate(sheet.iter_rows(values_only=True), start=1)
                    sheets[sheet.title] = [(number, list(map(_format_cell, row))) for number, row in rows]
    except Exception as error:  # A damaged workbook raises errors of the zip, XML and openpyxl modules.
        raise ReadError(path, f"cannot be read as an Excel workbook: {error}") from None
    if not sheets:
        message = f"has no sheet {only!r}" if only else "has no visible sheet"
        raise ReadError(path, f"{message}; its sheets are {', '.join(book.sheetnames)}", option="sheet")
    return sheets


def _format_cell(value: object) -> str:
    """Convert a value from JSON or Excel to the text of a table cell.

    >>> [_format_cell(value) for value in (None, 2, 2.5, 1.234, True)]
    ['', '2', '2.5', '1.2340', 'True']
    """
    text = "" if value is None else str(value)
    # The extra zero keeps the point from looking like a thousands separator.
    return f"{text}0" if isinstance(value, float) and text[-4:-3] == "." and "e" not in text else text
