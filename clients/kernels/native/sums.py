"""The float64 sums of a native run's updates, without NumPy's temporary float64 copies."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ctypes import c_double, c_void_p
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.base import Float64Sums
from fedsim.clients.kernels.native.arrays import FLOAT32, FLOAT64, Floats, as_floats, get_address
from fedsim.clients.kernels.native.library import load_library
from fedsim.clients.lasting_rows import is_long, try_to_keep
from fedsim.core.aggregation_requests import Total, Vector, add_weighted_rows, compute_inner_products
from fedsim.core.sum_memory import allocate_sum
from fedsim.core.unfinished_sums import DeferredSum

MAX_WAITING_ROWS = 4
"""One pass over a sum adds so many lasting rows. More would hold more memory, and save little time."""


class _WaitingRows(DeferredSum):
    """A total, and the weighted rows that have yet to be added to it."""

    def __init__(self, total: Vector | None, size: int) -> None:
        self._total = total
        self._size = size
        self._weights: list[float] = []
        self.rows: list[Floats] = []

    def append(self, weights: Vector, rows: Floats) -> None:
        if rows.shape != (len(weights), self._size):
            raise ValueError(f"expected {len(weights)} rows of {self._size} entries, got the shape {rows.shape}")
        self._weights += weights.tolist()
        self.rows.append(rows)

    def compute(self) -> Vector:
        total = allocate_sum(self._size) if self._total is None else self._total
        self._write(total, onto=None)
        self._total = total
        self._weights.clear()
        self.rows.clear()
        return total

    def add_to(self, total: Vector) -> None:
        self._write(total, onto=total)

    def _write(self, target: Vector, onto: Vector | None) -> None:
        count = len(self._weights)
        sums = [get_address(vector, self._size, np.float64) for vector in (target, self._total, onto)]
        rows = (c_void_p * count)(*(address for rows in self.rows for address in _locate_rows(rows)))
        load_library().fedsim_sum_rows(*sums, (c_double * count)(*self._weights), rows, count, self._size)


def add_rows(total: Total, weights: Vector, rows: npt.NDArray[Any]) -> Total:
    """Do what `add_weighted_rows` does, adding each row to the total in turn. The result may be a `DeferredSum`."""
    if rows.dtype != FLOAT32:
        return add_weighted_rows(total, weights, rows)
    if not is_long(rows.shape[1]):
        return _add_rows_now(total, weights, as_floats(rows))
    waiting = total if isinstance(total, _WaitingRows) else _WaitingRows(total, rows.shape[1])
    # Not sooner, because the last rows of a node can go straight into the total of all nodes.
    if len(waiting.rows) >= MAX_WAITING_ROWS:
        waiting.compute()
    waiting.append(weights, as_floats(rows))
    return waiting if try_to_keep(rows) else waiting.compute()


def _add_rows_now(start: Vector | None, weights: Vector, rows: Floats) -> Vector:
    count, size = rows.shape
    total = allocate_sum(size) if start is None else start
    target = get_address(total, size, FLOAT64)
    if weights.shape != (count,):
        raise ValueError(f"expected one weight for each of {count} rows, got the shape {weights.shape}")
    # Copying a few weights is faster than taking their address.
    factors = np.asarray(weights, FLOAT64).tobytes()
    source = None if start is None else target
    load_library().fedsim_add_rows(target, source, factors, get_address(rows, count * size), count, size)
    return total


def write_weighted_sum(vectors: Sequence[Floats], weights: Vector, total: Vector) -> None:
    """Overwrite `total` with the weighted sum of separate vectors, added in turn."""
    count, size = len(vectors), len(total)
    readable = [as_floats(vector) for vector in vectors]
    rows = (c_void_p * count)(*(get_address(vector, size) for vector in readable))
    factors = (c_double * count)(*weights.tolist())
    load_library().fedsim_sum_rows(get_address(total, size, np.float64), None, None, factors, rows, count, size)


def multiply_rows(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> Vector:
    """Do what `compute_inner_products` does."""
    if not _can_multiply(left, right):
        return compute_inner_products(left, right)
    return _multiply(load_library().fedsim_multiply_rows, np.empty(len(left)), left, right)


def multiply_and_square(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> tuple[Vector, Vector]:
    """Return `multiply_rows(left, right)` and `multiply_rows(right, right)` from one pass."""
    if not _can_multiply(left, right):
        return multiply_rows(left, right), multiply_rows(right, right)
    results = _multiply(load_library().fedsim_multiply_and_square, np.empty((len(left), 2)), left, right)
    return results[:, 0], results[:, 1]


def _multiply(function: Callable[..., None], results: Vector, left: Floats, right: Floats) -> Vector:
    left, right = as_floats(left), as_floats(right)
    x = get_address(left, left.size)
    y = x if right is left else get_address(right, left.size)
    function(get_address(results, results.size, FLOAT64), x, y, *left.shape)
    return results


def _can_multiply(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> bool:
    return bool(left.dtype == right.dtype == FLOAT32) and left.shape == right.shape


def _locate_rows(rows: Floats) -> list[int]:
    first = get_address(rows, rows.size) or 0
    return [first + k * rows.strides[0] for k in range(len(rows))]


NATIVE_SUMS = Float64Sums(add_rows, multiply_rows, multiply_and_square)
