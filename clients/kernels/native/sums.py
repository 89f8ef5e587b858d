"""The float64 sums of a native run's updates, without NumPy's temporary float64 copies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from ctypes import c_double, c_void_p
from struct import Struct
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.base import Float64Sums
from fedsim.clients.kernels.native.arrays import FLOAT32, FLOAT64, Floats, as_floats, get_address
from fedsim.clients.kernels.native.library import load_library
from fedsim.clients.lasting_rows import is_long, try_to_keep
from fedsim.core.aggregation_requests import (
    DELTA,
    ClientBatchVectors,
    LinearSum,
    NodeRequest,
    SquaredNorms,
    Total,
    Vector,
    add_weighted_rows,
    compute_inner_products,
)
from fedsim.core.sum_memory import allocate_sum
from fedsim.core.unfinished_sums import DeferredSum

MAX_WAITING_ROWS = 4
"""One pass over a sum adds so many lasting rows. More would hold more memory, and save little time."""
# These mirror `LaneRows` and `LaneSum` in network.h. Packing them is several times as fast as ctypes.
_LANE_ROWS = Struct("4P3q")
_LANE_SUM = Struct("P3q")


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


def add_lane(
    requests: Mapping[str, NodeRequest], totals: Mapping[str, Total], terms: ClientBatchVectors
) -> dict[str, Total]:
    """Do `add_client_batch` for all plain sums of updates in one call of the library, and return their new totals."""
    updates = terms.vectors.get(DELTA)
    if updates is None or updates.dtype != FLOAT32 or is_long(updates.shape[1]):
        return {}
    count, size = updates.shape
    owners, stored = terms.memories.get(DELTA) or (terms.clients[:0], updates[:0])
    places = terms.positions["cohort"]
    if stored.dtype != FLOAT32 or len(places) != count:
        return {}
    added = {}
    sums = weights = b""
    for name, request in requests.items():
        if type(request) is SquaredNorms:
            is_squared = True
        elif type(request) is LinearSum and _sums_plain_updates(request, terms):
            is_squared = False
        else:
            continue
        total = totals[name]
        if total is None:
            total = np.empty(1) if is_squared else allocate_sum(size)
        added[name] = total
        address = get_address(total, 1 if is_squared else size, FLOAT64)
        sums += _LANE_SUM.pack(address, totals[name] is None, request.stale is not None, is_squared)
        for coefficients in request.coefficients:
            weights += np.asarray(coefficients[places], FLOAT64).reshape(count).tobytes()
    if added:
        squares = multiply_rows(updates, updates) if terms.squares is None else terms.squares
        updates = as_floats(updates)
        stored = as_floats(stored)
        known = len(owners)
        rows = _LANE_ROWS.pack(
            get_address(updates, count * size),
            get_address(squares, count, FLOAT64),
            get_address(stored, known * size) if known else 0,
            get_address(owners, known, np.int64) if known else 0,
            count,
            known,
            size,
        )
        load_library().fedsim_add_lane(rows, sums, len(added), weights)
    return added


def _sums_plain_updates(request: LinearSum, terms: ClientBatchVectors) -> bool:
    if request.of != DELTA or request.over != "cohort":
        return False
    return not request.stored or terms.get_rounded(DELTA) is terms.vectors[DELTA]


def add_vectors(total: Total, weights: Vector, vectors: Sequence[Floats]) -> Vector:
    """Do what `add_weighted_rows` does, for separate vectors."""
    if len(vectors[0]) == 1:  # NumPy adds a single column in another order.
        return add_weighted_rows(total, weights, np.stack(vectors))
    start = total.compute() if isinstance(total, DeferredSum) else total
    result = allocate_sum(len(vectors[0])) if start is None else start
    write_weighted_sum(vectors, weights, result, onto=start)
    return result


def _numpy_rounds_products() -> bool:
    """Return whether `add_weighted_rows` rounds each product, as the library does. Some builds of NumPy do not."""
    return not add_weighted_rows(None, np.array([0.1, -0.1]), np.full((2, 64), 3, np.float32)).any()


def write_weighted_sum(vectors: Sequence[Floats], weights: Vector, total: Vector, onto: Vector | None = None) -> None:
    """Overwrite `total` with the weighted sum of separate vectors, added in turn, plus `onto`."""
    count = len(vectors)
    size = len(total)
    readable = [as_floats(vector) for vector in vectors]
    rows = (c_void_p * count)(*(get_address(vector, size) for vector in readable))
    factors = (c_double * count)(*weights.tolist())
    sums = [get_address(vector, size, np.float64) for vector in (total, None, onto)]
    load_library().fedsim_sum_rows(*sums, factors, rows, count, size)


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
    left = as_floats(left)
    right = as_floats(right)
    x = get_address(left, left.size)
    y = x if right is left else get_address(right, left.size)
    function(get_address(results, results.size, FLOAT64), x, y, *left.shape)
    return results


def _can_multiply(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> bool:
    return bool(left.dtype == right.dtype == FLOAT32) and left.shape == right.shape


def _locate_rows(rows: Floats) -> list[int]:
    first = get_address(rows, rows.size) or 0
    return [first + k * rows.strides[0] for k in range(len(rows))]


NATIVE_SUMS = Float64Sums(
    add_rows, multiply_rows, multiply_and_square, add_lane, add_vectors if _numpy_rounds_products() else None
)
