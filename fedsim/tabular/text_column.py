"""The cells of one table column, as unparsed text."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]


class TextColumn:
    """A column whose cells `read` returns on demand. `ArrowColumn` has the same methods, vectorized."""

    def __init__(self, read: Callable[[], list[str]]) -> None:
        self.tolist = read

    def to_arrow(self) -> Any:
        """Return the cells as a chunked array of pyarrow."""
        import pyarrow

        return pyarrow.chunked_array([self.tolist()], pyarrow.string())

    def to_seconds(self) -> npt.NDArray[np.float64] | None:
        """Return the seconds since 1970 if the cells are stored as dates, and need no parsing."""
        return None

    def take(self, rows: Sequence[int]) -> list[str]:
        """Return the cells of some rows."""
        cells = self.tolist()
        return [cells[row] for row in rows]

    def head(self, count: int) -> TextColumn:
        """Return the first `count` cells."""
        return TextColumn(lambda: self.tolist()[:count])

    def skip(self, count: int) -> TextColumn:
        """Return all but the first `count` cells."""
        return TextColumn(lambda: self.tolist()[count:])

    def concatenate(self, other: TextColumn) -> TextColumn:
        """Return these cells, followed by those of `other`."""
        return TextColumn(lambda: self.tolist() + other.tolist())

    def select(self, pattern: str) -> TextColumn:
        """Return the cells that contain a regular expression."""
        cells = list(filter(re.compile(pattern).search, self.tolist()))
        return TextColumn(lambda: cells)

    def contains(self, pattern: str) -> bool:
        """Return whether any cell contains a regular expression."""
        return any(map(re.compile(pattern).search, self.tolist()))

    def factorize(self) -> tuple[list[str], Ints]:
        """Return the distinct cells in order of first occurrence, and each row's index among them."""
        cells = self.tolist()
        index = {cell: position for position, cell in enumerate(dict.fromkeys(cells))}
        return list(index), np.fromiter(map(index.__getitem__, cells), np.int64, len(cells))
