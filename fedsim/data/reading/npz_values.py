"""Check the values of an array in an .npz file in chunks, so that a large file needs little memory.

Only the first `MAX_CHECKED_BYTES` bytes of an array are checked here. The rest is checked when the run loads it.
"""

from __future__ import annotations

import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.reading.npz_headers import read_npy_header

MAX_CHECKED_BYTES = 1 << 28
_CHUNK_BYTES = 1 << 22


def find_first_nonfinite(path: Path, name: str) -> tuple[int, float] | None:
    """Return the row and value of the first number that is not a finite float32 (NaN, infinity, 1e39), or None."""
    for start, values, find_row in _iterate_chunks(path, name):
        if values.dtype.kind != "f":
            return None
        with np.errstate(over="ignore"):
            broken = ~np.isfinite(values.astype(np.float32))
        if broken.any():
            index = int(np.flatnonzero(broken)[0])
            return find_row(start + index), float(values[index])
    return None


def looks_like_pixels(path: Path, name: str) -> bool:
    """Return whether an array looks like pixels: whole numbers from 0 to 255, some of them above 127."""
    largest = 0
    for _, values, _ in _iterate_chunks(path, name):
        if values.min() < 0 or values.max() > 255 or not np.array_equal(values, np.floor(values)):
            return False
        largest = max(largest, int(values.max()))
    return largest > 127


def _iterate_chunks(path: Path, name: str) -> Iterator[tuple[int, npt.NDArray[Any], Callable[[int], int]]]:
    """Read an array from an .npz file in chunks, so that it can be checked without loading all of it.

    For each chunk, yield the flat index of its first value, its values, and a function that converts a flat index to a
    row number.
    """
    with zipfile.ZipFile(path) as archive, archive.open(f"{name}.npy") as member:
        shape, is_fortran_order, dtype = read_npy_header(member)
        rows = shape[0]
        width = max(1, int(np.prod(shape[1:], dtype=np.int64)))

        def find_row(index: int) -> int:
            return index % rows if is_fortran_order else index // width  # In Fortran order, the row varies fastest.

        start = 0
        while start * dtype.itemsize < MAX_CHECKED_BYTES:
            content = member.read(_CHUNK_BYTES // dtype.itemsize * dtype.itemsize)
            values = np.frombuffer(content, dtype, count=len(content) // dtype.itemsize)
            if not len(values):
                return
            yield start, values, find_row
            start += len(values)
