"""Split delimited text into records: a line number and the cells as text."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from pathlib import Path

from fedsim.tabular.errors import ReadError

Record = tuple[int, list[str]]
"""One row of a table file: the number of the line on which it starts (from 1), and its cells."""

ANY_DELIMITER = "any"
"""A special delimiter for edge lists, which matches spaces, a tab, a comma, a semicolon or `|`. With it, a `#` starts a
comment anywhere in a line."""

LINE = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
_ANY_SEPARATOR = re.compile(r"\s*[,;|]\s*|\s+")
_MAX_CELL = 1 << 30


class FloatCell(str):
    """A number from JSON or a workbook. Its point is a decimal mark, even in 1.234."""


def format_cell(value: object) -> str:
    """Convert a value from JSON or a workbook to the text of a cell."""
    text = "" if value is None else str(value)
    is_ambiguous = isinstance(value, float) and text[-4:-3] == "." and "e" not in text
    return FloatCell(text) if is_ambiguous else text


def is_blank_row(cells: list[str]) -> bool:
    """Return whether all cells of a table row are empty or hold only spaces."""
    return not any(map(str.strip, cells))


def split_line(line: str, delimiter: str) -> list[str]:
    """Return the cells of a line in which quotes have no meaning."""
    line = line.rstrip("\r\n")
    return line.split() if delimiter == " " else line.split(delimiter)


def iterate_text_records(text: str, delimiter: str, path: Path, *, quoting: bool = True) -> Iterator[Record]:
    r"""Yield the rows of delimited text. Quotes are read leniently, which suffices to find the header.

    >>> list(iterate_text_records('a;"b\n;c"\r\n1;2', ";", Path("a.csv")))
    [(1, ['a', 'b\n;c']), (3, ['1', '2'])]
    """
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CELL))
    lines = enumerate((match[0] for match in LINE.finditer(text)), start=1)
    for number, line in lines:
        if delimiter == ANY_DELIMITER:
            yield number, _ANY_SEPARATOR.split(line.partition("#")[0].replace('"', "").strip())
        elif not quoting or '"' not in line:
            yield number, split_line(line, delimiter)
        else:
            # A quote in a comment must not swallow the lines below it.
            source = [line] if line.startswith("# ") else iterate_lines_of_row([line], lines, path, number)
            yield number, next(csv.reader(source, delimiter=delimiter, skipinitialspace=True))


def iterate_lines_of_row(used: list[str], lines: Iterator[tuple[int, str]], path: Path, number: int) -> Iterator[str]:
    """Yield the line in `used`, and as many further lines as a quoted cell needs. These are added to `used`."""
    yield used[0]
    for _, line in lines:
        used.append(line)
        yield line
    raise ReadError(path, 'a quote (") opens here and never closes', number, "quoting")
