"""The float64 sums of a native run's updates, without NumPy's temporary float64 copies."""

from __future__ import annotations

from ctypes import c_void_p
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.base import Float64Sums
from fedsim.clients.kernels.native.arrays import Floats, as_floats, get_address
from fedsim.clients.kernels.native.library import load_library
from fedsim.core.aggregation_requests import Vector, add_weighted_rows, compute_inner_products


def add_rows(total: Vector | None, weights: Vector, rows: npt.NDArray[Any]) -> Vector:
    """Do what `add_weighted_rows` does, adding each row to the total in turn."""
    if rows.dtype != np.float32:
        return add_weighted_rows(total, weights, rows)
    count, size = rows.shape
    rows = as_floats(rows)
    weights = np.array(weights, np.float64)
    terms = get_address(weights, count, np.float64), (c_void_p * count)(*_locate_rows(rows))
    if total is None:
        total = np.empty(size)
        load_library().fedsim_weighted_sums(get_address(total, size, np.float64), *terms, 1, count, size)
    else:
        load_library().fedsim_add_rows(get_address(total, size, np.float64), *terms, count, 0, size)
    return total


def multiply_rows(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> Vector:
    """Do what `compute_inner_products` does."""
    if left.dtype != np.float32 or right.dtype != np.float32 or left.shape != right.shape:
        return compute_inner_products(left, right)
    left, right = as_floats(left), as_floats(right)
    pairs = zip(_locate_rows(left), _locate_rows(right), strict=True)
    return np.array([load_library().fedsim_sum_products(x, y, left.shape[1]) for x, y in pairs])


def _locate_rows(rows: Floats) -> list[int]:
    first = get_address(rows, rows.size) or 0
    return [first + k * rows.strides[0] for k in range(len(rows))]


NATIVE_SUMS = Float64Sums(add_rows, multiply_rows)
