"""The arrays that the library reads and writes."""

from __future__ import annotations

from ctypes import addressof, c_char
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.core.vector_pool import VectorPool

Floats = npt.NDArray[np.float32]
Integers = npt.NDArray[np.int64]
FLOAT32 = np.dtype(np.float32)
FLOAT64 = np.dtype(np.float64)
LINE = 16
"""The floats in a cache line."""


def round_up(count: int, multiple: int) -> int:
    """Return the least multiple of `multiple` from `count` on."""
    return count + -count % multiple


def allocate(size: int, aligned_at: int = 0, pool: VectorPool | None = None) -> Floats:
    """Return an empty vector whose entry `aligned_at` starts a cache line. Alignment changes only the speed."""
    memory = np.empty(size + LINE, np.float32) if pool is None else pool.take(size + LINE, np.float32)
    first = -(_locate(memory) // 4 + aligned_at) % LINE
    return memory[first : first + size]


def copy_to_aligned_tensor(array: Floats) -> Tensor:
    """Return a copy that is aligned like a new tensor, because rounding in PyTorch can depend on that."""
    # Each operation of PyTorch takes as long as several of NumPy's.
    memory = np.empty(array.size + LINE, FLOAT32)
    copy: Floats = np.ndarray(array.shape, FLOAT32, memory, -_locate(memory) % (4 * LINE))
    copy[...] = array
    return torch.from_numpy(copy)


def _locate(array: npt.NDArray[Any]) -> int:
    # `array.ctypes` takes three times as long.
    return addressof(c_char.from_buffer(array))  # type: ignore[arg-type]  # NumPy's types lack the buffer protocol.


def get_address(array: npt.NDArray[Any] | None, size: int, dtype: npt.DTypeLike = FLOAT32) -> int | None:
    """Return the address of an array, after checking that the library can read `size` entries there."""
    if array is None:
        return None
    flags = array.flags
    if flags.carray and array.size == size > 0 and array.dtype == dtype:
        return _locate(array)
    if array.dtype != dtype or array.size != size or not (flags.c_contiguous and flags.aligned):
        found = f"{array.dtype} of shape {array.shape} and strides {array.strides}"
        raise ValueError(f"the native kernel needs {size} contiguous entries of {np.dtype(dtype)}, got {found}")
    return array.ctypes.data


def locate_rows(rows: Floats | None, count: int, size: int) -> tuple[int | None, int]:
    """Return the address of `count` rows, and the floats from one to the next. A vector stands for equal rows."""
    if rows is None or rows.ndim == 1:
        return get_address(rows, size), 0
    if len(rows) != count or not rows.flags.aligned:
        raise ValueError(f"the native kernel needs {count} aligned rows, got the shape {rows.shape}")
    return get_address(rows[0], size), rows.strides[0] // 4


def as_floats(array: npt.NDArray[Any]) -> Floats:
    """Return an array in a form that the library can read, without a copy if possible."""
    flags = array.flags
    is_ready = array.dtype == FLOAT32 and flags.c_contiguous and flags.aligned
    return array if is_ready else np.array(array, np.float32, order="C")
