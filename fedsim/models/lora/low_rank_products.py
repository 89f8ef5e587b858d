"""Sums, norms and inner products of low-rank matrices, such as LoRA updates, computed from their factors.

Matrix i is the product `left[i] @ right[i]`. `left` has the shape (count, rows, rank), and `right` has the shape
(count, rank, columns).
"""

from __future__ import annotations

import numpy as np
import torch

from fedsim.core.aggregation_requests import Vector

_MAX_GRAM_ENTRIES = 1 << 22
"""The maximum number of entries in a temporary Gram matrix, which limits the memory use."""


def matmul_reproducibly(left: Vector, right: Vector) -> Vector:
    """Return `left @ right` in float64. The result is bitwise independent of thread count and memory alignment."""
    # NumPy's `@` is not reproducible in this way. PyTorch is, because it runs on one thread here and copies the arrays
    # into aligned memory.
    one, other = (torch.tensor(np.ascontiguousarray(part, np.float64)) for part in (left, right))
    product: Vector = (one @ other).numpy()
    return product


def sum_matrix_products(left: Vector, right: Vector) -> Vector:
    """Return the sum of the matrix products `left[i] @ right[i]` over all i.

    >>> left, right = np.array([[[2.0], [0.0]], [[0.0], [2.0]]]), np.array([[[1.0, 1.0]], [[3.0, -3.0]]])
    >>> sum_matrix_products(left, right).tolist()
    [[2.0, 2.0], [6.0, -6.0]]
    """
    return matmul_reproducibly(*_concatenate_low_rank_factors(left, right))


def compute_squared_norm_of_product_sum(left: Vector, right: Vector) -> float:
    """Return the squared Frobenius norm of the sum of all matrix products `left[i] @ right[i]`.

    If the total rank is low, the norm is computed from the factors, without forming the sum.
    """
    wide, tall = _concatenate_low_rank_factors(left, right)
    m, rank = wide.shape
    n = tall.shape[1]
    if rank * (m + n) < m * n:
        # Rounding can make the result negative. `maximum` keeps NaN, unlike `max`.
        return float(np.maximum(compute_squared_norms_of_products(wide[None], tall[None])[0], 0.0))
    return float((matmul_reproducibly(wide, tall) ** 2).sum())


def compute_squared_norms_of_products(left: Vector, right: Vector) -> Vector:
    """Return the squared Frobenius norm of each matrix product `left[i] @ right[i]`, without forming the products."""
    norms: Vector = (
        matmul_reproducibly(left.swapaxes(1, 2), left) * matmul_reproducibly(right, right.swapaxes(1, 2))
    ).sum(axis=(1, 2))
    return norms


def compute_low_rank_inner_products(left: Vector, right: Vector, *, crossed: bool = False) -> Vector:
    """Return the Frobenius inner products between all pairs of low-rank matrices, as a square matrix.

    `left` and `right` are stacks of factors, such as each client's LoRA factors B and A. Entry (i, j) of the result is
    the inner product of these two matrices:

    - by default, `left[i] @ right[i]` and `left[j] @ right[j]`;
    - with `crossed=True`, `left[i] @ right[j]` and `left[j] @ right[i]`.
    """
    count, _, rank = left.shape
    wide, tall = _concatenate_low_rank_factors(left, right)
    products = np.empty((count, count))
    step = max(1, _MAX_GRAM_ENTRIES // (count * rank * rank))
    for first in range(0, count, step):
        part = slice(first * rank, (first + step) * rank)
        lefts = matmul_reproducibly(wide[:, part].T, wide).reshape(-1, rank, count, rank)  # L_i' L_j
        rights = matmul_reproducibly(tall[part], tall.T).reshape(-1, rank, count, rank)  # R_i R_j'
        products[first : first + step] = np.einsum("iajb,ibja->ij" if crossed else "iajb,iajb->ij", lefts, rights)
    return products


def _concatenate_low_rank_factors(left: Vector, right: Vector) -> tuple[Vector, Vector]:
    """Concatenate low-rank factors along the rank axis, so that one matrix product gives the sum of their products."""
    count, m, rank = left.shape
    return left.swapaxes(0, 1).reshape(m, count * rank), right.reshape(count * rank, right.shape[2])
