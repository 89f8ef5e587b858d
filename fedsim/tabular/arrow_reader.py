"""Read clean delimited text with pyarrow, many times faster than row by row, and with the same result.

Text is clean if each line is a data row with one cell per column, and all quotes follow RFC 4180.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from fedsim.tabular.skipped_rows import MAX_SUMMARY_ROWS, RowFilter
from fedsim.tabular.text_column import Ints, TextColumn

_NEVER_IN_A_NUMBER = r"[b-dghjkmp-sv-xzB-DGHJKMP-SV-XZ_:]|[0-9][-/][0-9]"
"""Matches most words and dates, but no number, and none of `infinity`, `nan`, `n/a`, `null` and `none`."""
_SAMPLE_CELLS = 1000
_TAIL_CHARACTERS = 1 << 17
_BLOCK_BYTES_PER_COLUMN = 1 << 16
"""Each block of the text becomes a chunk of every column, and short chunks are slow."""


class ArrowColumn(TextColumn):
    """A column that is stored as a pyarrow array of strings."""

    def __init__(self, array: Any) -> None:
        super().__init__(array.to_pylist)
        self._array = array
        self._factorized: tuple[list[str], Ints] | None = None

    def __len__(self) -> int:
        return len(self._array)

    def to_arrow(self) -> Any:
        return self._array

    def take(self, rows: Sequence[int]) -> list[str]:
        if isinstance(rows, range) and rows.step == 1:
            return list(self._array[rows.start : rows.stop].to_pylist())
        if len(rows) < 100:  # `take` first joins all chunks.
            return [self._array[row].as_py() for row in rows]
        return list(self._array.take(rows).to_pylist())

    def head(self, count: int) -> ArrowColumn:
        return ArrowColumn(self._array[:count])

    def skip(self, count: int) -> ArrowColumn:
        return ArrowColumn(self._array[count:])

    def concatenate(self, other: TextColumn) -> ArrowColumn:
        chunks = other._array.chunks if isinstance(other, ArrowColumn) else [other.tolist()]
        return ArrowColumn(pa.chunked_array([*self._array.chunks, *chunks], pa.string()))

    def select(self, pattern: str) -> ArrowColumn:
        return ArrowColumn(self._array.filter(self._match(pattern)))

    def contains(self, pattern: str) -> bool:
        rest: Iterable[Any] = self._array.chunks
        if not {"^", "$"} & set(pattern):  # Searching all cells as one text rules out a match much faster.
            rest = (chunk for chunk in rest if _search(chunk.buffers()[2], pattern))
        chunks = chain([self._array[:_SAMPLE_CELLS]], rest)
        return any(pc.any(pc.match_substring_regex(chunk, pattern)).as_py() for chunk in chunks)

    def factorize(self) -> tuple[list[str], Ints]:
        if self._factorized is None:
            # The chunks share one dictionary, which `combine_chunks` would compare with itself for each of them.
            encoded = self._array.dictionary_encode()
            chunks = encoded.chunks or [encoded.combine_chunks()]
            codes = np.concatenate([chunk.indices.to_numpy() for chunk in chunks], dtype=np.int64)
            self._factorized = chunks[-1].dictionary.to_pylist(), codes
        return self._factorized

    def get_first_bytes(self) -> npt.NDArray[np.uint8]:
        """Return the first byte of each cell, or 0 for an empty cell."""
        parts = []
        for chunk in self._array.chunks:
            offsets = _get_offsets(chunk)
            content = np.frombuffer(_get_bytes(chunk) + b"\0", np.uint8)
            parts.append(content[offsets[:-1]] * (np.diff(offsets) > 0))
        return np.concatenate(parts)

    def hide_words(self) -> ArrowColumn:
        """If there are many distinct cells, replace those that are plainly not numbers by one word."""
        if len(self._array[:_SAMPLE_CELLS].unique()) < min(len(self), _SAMPLE_CELLS) / 2:
            return self
        return ArrowColumn(pc.if_else(self._match(_NEVER_IN_A_NUMBER), "word", self._array))

    def remove(self, character: str) -> ArrowColumn:
        """Remove a character from each cell."""
        return ArrowColumn(pc.replace_substring(self._array, character, ""))

    def replace_commas_by_points(self) -> ArrowColumn:
        """Replace the commas in each cell. The cells keep their lengths, so only their bytes change."""
        chunks = []
        for chunk in self._array.chunks:
            buffers = [*chunk.buffers()[:2], pa.py_buffer(_get_bytes(chunk).replace(b",", b"."))]
            chunks.append(pa.Array.from_buffers(pa.string(), len(chunk), buffers, offset=chunk.offset))
        return ArrowColumn(pa.chunked_array(chunks, pa.string()))

    def to_floats(self) -> npt.NDArray[np.float64] | None:
        """Parse finite numbers as Python writes them, and "", "?", "NA" and "nan" as NaN. Return None for others."""
        # A cast is slow to fail, so try a sample first.
        if len(self) > 10 * _SAMPLE_CELLS and self.head(_SAMPLE_CELLS).to_floats() is None:
            return None
        try:
            chunks = [_cast_to_floats(chunk) for chunk in self._array.chunks if len(chunk)]
        except ValueError:
            return None
        values = np.concatenate([np.zeros(0), *chunks])
        return None if np.isinf(values).any() else values

    def _match(self, pattern: str) -> Any:
        return pc.match_substring_regex(self._array, pattern)


class _UnparsedColumn(TextColumn):
    """A column of which only the last cells are at hand, which show whether a table ends in totals."""

    def __init__(self, read: Callable[[], list[str]], last_rows: range, last_cells: Sequence[str]) -> None:
        super().__init__(read)
        self._last_rows = last_rows
        self._last_cells = last_cells

    def take(self, rows: Sequence[int]) -> list[str]:
        if not all(row in self._last_rows for row in rows):
            return super().take(rows)
        return [self._last_cells[row - self._last_rows.start] for row in rows]


def _get_bytes(cells: Any) -> bytes:
    return bytes(cells.buffers()[2] or b"")


def _get_offsets(cells: Any) -> npt.NDArray[np.int32]:
    return np.frombuffer(cells.buffers()[1], np.int32)[cells.offset : cells.offset + len(cells) + 1]


def _cast_to_floats(cells: Any) -> Any:
    """Return a NumPy array. Raise ValueError if a cell is neither a number nor missing."""
    # The bytes of all cells at once tell which of the slower steps are needed.
    content = _get_bytes(cells)
    if b"(" in content or (b"+" in content and b"+n" in content.lower()):
        raise ValueError("pyarrow takes nan(1) and +nan for missing values")
    if b" " in content:
        cells = pc.ascii_trim(cells, " ")
    if b"?" in content or b"A" in content:
        cells = pc.if_else(pc.is_in(cells, pa.array(["?", "NA"])), "", cells)
    offsets = _get_offsets(cells)
    is_filled = np.packbits(offsets[1:] > offsets[:-1], bitorder="little")
    buffers = [pa.py_buffer(is_filled), pa.py_buffer(offsets), cells.buffers()[2]]
    return pa.Array.from_buffers(pa.string(), len(cells), buffers).cast(pa.float64()).to_numpy(zero_copy_only=False)


def read_clean_columns(body: str, delimiter: str, rows: RowFilter, *, quoting: bool) -> list[ArrowColumn] | None:
    """Return the columns of the text below a header, or None if the text is not clean."""
    columns = _parse_text(body, delimiter, rows.width, range(rows.width), quoting=quoting)
    if columns is None:
        return None
    suspects = _find_suspects(columns[0], rows)
    cells = zip(*(column.take(suspects) for column in columns), strict=True)
    return None if any(rows.find_reason(list(row)) for row in cells) else columns


def read_some_columns(
    body: str, delimiter: str, rows: RowFilter, wanted: Collection[int], read: Callable[[int], list[str]]
) -> list[TextColumn] | None:
    """Like `read_clean_columns` for text without quotes, but leave the columns that are not `wanted` to `read`."""
    indices = sorted({0, *wanted, rows.width - 1})
    parsed = None if '"' in body else _parse_text(body, delimiter, rows.width, indices, quoting=False)
    if parsed is None or _find_suspects(parsed[0], rows):
        return None
    last_rows = range(len(parsed[0]))[-MAX_SUMMARY_ROWS:]
    lines = re.split("\r\n|\r|\n", body[-_TAIL_CHARACTERS:].rstrip("\r\n"))[1:]
    if len(lines) < len(last_rows):
        return None
    tails = zip(*(line.split(delimiter) for line in lines[-len(last_rows) :]), strict=True)
    known = dict(zip(indices, parsed, strict=True))
    return [
        known[index] if index in known else _UnparsedColumn(partial(read, index), last_rows, tail)
        for index, tail in enumerate(tails)
    ]


def _parse_text(
    body: str, delimiter: str, width: int, indices: Iterable[int], *, quoting: bool
) -> list[ArrowColumn] | None:
    if delimiter not in ",;\t|" or body.startswith("\ufeff"):
        return None
    content = body.encode()
    end = len(content)
    while end and content[end - 1] in b"\r\n":
        end -= 1
    buffer = pa.py_buffer(content)[:end]
    has_quotes = quoting and '"' in body
    if has_quotes and not _has_plain_quotes(buffer, delimiter):
        return None
    names = [str(index) for index in range(width)]
    types = {names[index]: pa.string() for index in indices}
    block_size = min(max(len(types), 16), 1024) * _BLOCK_BYTES_PER_COLUMN
    try:
        table = csv.read_csv(
            pa.BufferReader(buffer),
            csv.ReadOptions(column_names=names, use_threads=False, block_size=block_size),
            csv.ParseOptions(delimiter=delimiter, quote_char=has_quotes and '"', ignore_empty_lines=False),
            csv.ConvertOptions(check_utf8=False, column_types=types, include_columns=list(types)),
        )
    except pa.ArrowInvalid:
        return None
    return [ArrowColumn(array) for array in table.columns]


def _has_plain_quotes(content: Any, delimiter: str) -> bool:
    """Return whether each cell is quoted within one line, or has no quote and no leading space."""
    cell = rf'(?:"(?:[^"\r\n]|"")*"|[^ "\r\n{delimiter}][^"\r\n{delimiter}]*|)'
    return _search(content, rf"^{cell}(?:[\r\n{delimiter}]{cell})*$")


def _search(content: Any, pattern: str) -> bool:
    """Return whether a buffer contains a regular expression."""
    offsets = pa.py_buffer(np.array([0, len(content)], np.int64))
    whole = pa.Array.from_buffers(pa.large_binary(), 1, [None, offsets, content])
    return bool(pc.match_substring_regex(whole, pattern)[0].as_py())


def _find_suspects(first: ArrowColumn, rows: RowFilter) -> list[int]:
    """Return the rows that may have to be skipped, judging by their first cells."""
    # The first byte shows that most rows are not blank, a comment or a repeated header.
    initials = {"#", "`", rows.first_name[:1], rows.first_name[:1].upper()}
    is_doubtful = np.array([not 32 < byte < 127 or chr(byte) in initials for byte in range(256)])
    candidates = np.flatnonzero(is_doubtful[first.get_first_bytes()])
    if not len(candidates):
        return []
    texts, codes = ArrowColumn(first._array.take(candidates)).factorize()
    return list(candidates[np.array([rows.may_skip(text) for text in texts])[codes]].tolist())
