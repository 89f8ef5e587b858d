"""Split JSON Lines, or one JSON array of records, into rows."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from math import isnan
from pathlib import Path
from typing import Any

from fedsim.tabular.errors import ReadError
from fedsim.tabular.header import normalize_column_name
from fedsim.tabular.row_readers import LINE, Record, format_cell

_COMMENTS = ("#", "//", "```")
_ARRAY = re.compile(r"\s*\[\s*(?=[{\[])")
_LINES_OF_LISTS = re.compile(r"\s*\[[^\r\n]*\] *[\r\n]+\[")
_SEPARATOR = re.compile(r"\s*(?:,\s*|(\])\s*\Z)")
_FORMS = "expected JSON Lines, with one object per line, or one JSON array of objects"


class _WrittenFloat(float):
    """A number that remembers its spelling, such as 1.50."""

    def __init__(self, text: str) -> None:
        self.text = text


def is_json(text: str, suffixes: set[str]) -> bool:
    """Return whether a file holds JSON Lines or a JSON array."""
    if suffixes & {".jsonl", ".ndjson"} or re.match(r'\s*\{\s*"', text):
        return True
    return bool(re.match(r'\s*\[\s*\{\s*"', text) or (".json" in suffixes and re.match(r"\s*\[", text)))


def find_comment_lines(text: str) -> list[int]:
    """Return the lines of JSON Lines that are skipped as comments."""
    return [number for number, line in enumerate(LINE.finditer(text), start=1) if line[0].startswith(_COMMENTS)]


def format_text_cell(value: object) -> str:
    """Return a value of a column of texts as it was written. Lists and objects become JSON.

    >>> [format_text_cell(value) for value in (" a", 0.125, True, None, [{"role": "user"}])]
    [' a', '0.125', 'true', '', '[{"role": "user"}]']
    """
    if isinstance(value, _WrittenFloat):
        return value.text
    if isinstance(value, list | dict | bool):
        return json.dumps(value, ensure_ascii=False, default=str)
    return "" if value is None or (isinstance(value, float) and isnan(value)) else str(value)


def iterate_json_records(text: str, path: Path, text_columns: Sequence[str] = ()) -> Iterator[Record]:
    """Yield the rows of a JSON file. If they are objects, a header row with all their keys comes first."""
    decoder = json.JSONDecoder(parse_float=_WrittenFloat if text_columns else None)
    rows = _iterate_rows(text, path, decoder)
    names = dict.fromkeys(name for _, row in rows if isinstance(row, dict) for name in row)
    if names:
        yield 1, list(names)
    wanted = set(map(normalize_column_name, text_columns))
    formats = {name: format_text_cell if normalize_column_name(name) in wanted else format_cell for name in names}
    for number, row in _iterate_rows(text, path, decoder):
        if isinstance(row, dict):
            yield number, [convert(row.get(name)) for name, convert in formats.items()]
        else:
            yield number, list(map(format_text_cell if text_columns else format_cell, row))


def _iterate_rows(text: str, path: Path, decoder: json.JSONDecoder) -> Iterator[tuple[int, dict[str, Any] | list[Any]]]:
    start = None if _LINES_OF_LISTS.match(text) else _ARRAY.match(text)
    values = _iterate_array(text, start.end(), path, decoder) if start else _iterate_lines(text, path, decoder)
    for number, row in values:
        if not isinstance(row, dict | list):
            raise ReadError(path, f"has a row that is not an object or a list; {_FORMS}", number)
        yield number, row


def _iterate_lines(text: str, path: Path, decoder: json.JSONDecoder) -> Iterator[tuple[int, Any]]:
    for number, match in enumerate(LINE.finditer(text), start=1):
        if match[0].strip() and not match[0].startswith(_COMMENTS):
            try:
                yield number, decoder.decode(match[0])
            except (ValueError, RecursionError) as error:
                raise ReadError(path, f"is not valid JSON: {getattr(error, 'msg', error)}; {_FORMS}", number) from None


def _iterate_array(text: str, position: int, path: Path, decoder: json.JSONDecoder) -> Iterator[tuple[int, Any]]:
    """Yield the elements one by one, so that each has a line number for messages."""
    number = 1 + text.count("\n", 0, position)
    while True:
        try:
            row, end = decoder.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            message = f"is not a valid JSON array: {getattr(error, 'msg', error)}"
            raise ReadError(path, message, getattr(error, "lineno", number)) from None
        yield number, row
        separator = _SEPARATOR.match(text, end)
        if separator is None:
            message = "is not a valid JSON array: expected a comma, or `]` and the end of the file"
            raise ReadError(path, message, number + text.count("\n", position, end))
        if separator[1]:
            return
        number += text.count("\n", position, separator.end())
        position = separator.end()
