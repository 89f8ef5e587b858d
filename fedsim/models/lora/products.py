"""Sums, norms and inner products of low-rank matrices L_i R_i, with `left` (k, m, q) and `right` (k, q, n)."""

from __future__ import annotations

import numpy as np
import torch

from fedsim.core.sums import Vector

_BLOCK = 1 << 22
"""The most entries of a temporary Gram matrix."""


def multiply(left: Vector, right: Vector) -> Vector:
    """Return `left @ right` in float64, with last bits that depend neither on threads nor on memory alignment.

    NumPy's `@` does not guarantee that. PyTorch runs on one thread here, and its copies are aligned.
    """
    one, other = (torch.tensor(np.ascontiguousarray(part, np.float64)) for part in (left, right))
    product: Vector = (one @ other).numpy()
    return product


def sum_products(left: Vector, right: Vector) -> Vector:
    """Return sum_i L_i R_i (m, n).

    >>> sum_products(np.array([[[2.0], [0.0]], [[0.0], [2.0]]]), np.array([[[1.0, 1.0]], [[3.0, -3.0]]])).tolist()
    [[2.0, 2.0], [6.0, -6.0]]
    """
    return multiply(*_join(left, right))


def square_norm_of_sum(left: Vector, right: Vector) -> float:
    """Return |sum_i L_i R_i|^2 in the Frobenius norm, without forming the sum if its rank is low."""
    wide, tall = _join(left, right)
    (m, rank), n = wide.shape, tall.shape[1]
    if rank * (m + n) < m * n:
        # Rounding can make the result negative. `maximum` keeps NaN, unlike `max`.
        return float(np.maximum(square_norms(wide[None], tall[None])[0], 0.0))
    return float((multiply(wide, tall) ** 2).sum())


def square_norms(left: Vector, right: Vector) -> Vector:
    """Return |L_i R_i|^2 (k,), which is the trace of (L_i' L_i)(R_i R_i')."""
    norms: Vector = (multiply(left.swapaxes(1, 2), left) * multiply(right, right.swapaxes(1, 2))).sum(axis=(1, 2))
    return norms


def inner_products(left: Vector, right: Vector, *, crossed: bool = False) -> Vector:
    """Return the matrix (k, k) of <L_i R_i, L_j R_j>, or with `crossed` that of <L_i R_j, L_j R_i>."""
    count, _, rank = left.shape
    wide, tall = _join(left, right)
    found, step = np.empty((count, count)), max(1, _BLOCK // (count * rank * rank))
    for first in range(0, count, step):
        part = slice(first * rank, (first + step) * rank)
        lefts = multiply(wide[:, part].T, wide).reshape(-1, rank, count, rank)  # L_i' L_j
        rights = multiply(tall[part], tall.T).reshape(-1, rank, count, rank)  # R_i R_j'
        found[first : first + step] = np.einsum("iajb,ibja->ij" if crossed else "iajb,iajb->ij", lefts, rights)
    return found


def _join(left: Vector, right: Vector) -> tuple[Vector, Vector]:
    """Put the L_i side by side (m, k q), and the R_i on top of each other (k q, n)."""
    count, m, rank = left.shape
    return left.swapaxes(0, 1).reshape(m, count * rank), right.reshape(count * rank, right.shape[2])
