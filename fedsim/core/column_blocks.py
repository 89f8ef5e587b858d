"""Arithmetic on long vectors, in blocks whose temporary arrays stay in the cache. Blocks never change a result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.core.idle_cores import map_on_idle_cores

T = TypeVar("T")
Array = npt.NDArray[Any]

_RUN = 8192
"""`einsum` sums an inner product in runs of this length, and adds the runs in order."""
BLOCK = 8 * _RUN


def map_blocks(function: Callable[[slice], T], size: int, vectors: int = 1, like: object = None) -> list[T]:
    """Call a function with each block of `size` columns of some vectors. The calls may run in parallel.

    If the vector `like` is on a GPU, there is one block.
    """
    if 0 < size <= BLOCK or is_on_gpu(like):
        return [function(slice(0, size))]
    return map_on_idle_cores(function, [slice(first, first + BLOCK) for first in range(0, size, BLOCK)], vectors)


def add_vectors(terms: Sequence[Array], out: Array) -> Array:
    """Write ((0 + terms[0]) + terms[1]) + ... to `out`, and return it."""

    def add(columns: slice) -> None:
        total = np.add(terms[0][columns] if len(terms) else 0.0, 0.0, out=out[columns])
        for term in terms[1:]:
            total += term[columns]

    map_blocks(add, len(out), len(terms))
    return out


def _unchanged(block: Array) -> Array:
    return block


def compute_dot(one: Array, other: Array, transform: Callable[[Array], Array] = _unchanged) -> float:
    """Return the inner product of two vectors, after an elementwise `transform` of both.

    This avoids BLAS, whose rounding depends on the number of threads.

    >>> compute_dot(np.array([3.0, 4.0]), np.array([3.0, 4.0]), lambda x: x / 2)
    6.25
    """
    return float(start_dot(one, other, transform))


def start_dot(one: Array, other: Array, transform: Callable[[Array], Array] = _unchanged) -> Any:
    """Do `compute_dot`, but leave the result of vectors on a GPU there, so that the CPU need not wait."""

    def multiply(columns: slice) -> Array:
        left = transform(one[columns])
        right = left if other is one else transform(other[columns])
        whole = len(left) - len(left) % _RUN
        runs: Array = np.einsum("ij,ij->i", left[:whole].reshape(-1, _RUN), right[:whole].reshape(-1, _RUN))
        return runs if whole == len(left) else np.append(runs, np.einsum("i,i->", left[whole:], right[whole:]))

    if len(one) <= BLOCK or is_on_gpu(one) or is_on_gpu(other):
        left = transform(one)
        product = np.einsum("i,i->", left, left if other is one else transform(other))
        return product if is_on_gpu(product) else float(product)
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.concatenate(map_blocks(multiply, len(one))).cumsum()[-1])
