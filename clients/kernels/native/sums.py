"""The float64 sums of a native run's updates, without NumPy's temporary float64 copies."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.base import Float64Sums
from fedsim.clients.kernels.native.arrays import as_floats, get_address
from fedsim.clients.kernels.native.library import load_library
from fedsim.core.aggregation_requests import Vector, add_weighted_rows


def add_rows(total: Vector | None, weights: Vector, rows: npt.NDArray[Any]) -> Vector:
    """Do what `add_weighted_rows` does, adding each row to the total in turn."""
    if rows.dtype != np.float32:
        return add_weighted_rows(total, weights, rows)
    count, size = rows.shape
    rows = as_floats(rows)
    weights = np.array(weights, np.float64)
    total = np.zeros(size) if total is None else total
    addresses = rows.ctypes.data + np.arange(count, dtype=np.uintp) * (4 * size)
    load_library().fedsim_add_rows(
        get_address(total, size, np.float64),
        get_address(weights, count, np.float64),
        addresses.ctypes.data,
        count,
        0,
        size,
    )
    return total


def compute_squared_norms(rows: npt.NDArray[np.float32]) -> Vector:
    """Return the squared norm of each row."""
    return np.array([load_library().fedsim_sum_squares(row.ctypes.data, row.size) for row in as_floats(rows)])


NATIVE_SUMS = Float64Sums(add_rows, compute_squared_norms)
