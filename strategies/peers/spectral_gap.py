"""The second eigenvalue of a product of large, sparse mixing matrices."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import reduce
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigs

from fedsim.core.contracts import Vector

SLOW_RATE = 0.95
"""If a round keeps more than this part of the disagreement, the largest eigenvalues lie next to 1 or -1."""


def compute_mixing_rate(steps: Sequence[Any]) -> float:
    """Return |lambda_2|^(1/T) for the product of T sparse stochastic matrices, or NaN if no solver converges."""
    if _count_closed_groups(sum(steps)) > 1:
        return 1.0
    if all((step != steps[0]).nnz == 0 for step in steps[1:]):
        steps = steps[:1]
    start = np.random.default_rng(0).normal(size=steps[0].shape[0])
    rough = _estimate_rate(steps, start)
    if rough == 0:
        return 0.0
    with suppress(ArpackNoConvergence):
        return _solve_by_arnoldi(steps, start, rough, restarts=30 if rough > SLOW_RATE else 1000)
    with suppress(ArpackNoConvergence):
        return _solve_by_inversion(steps, start) if rough > SLOW_RATE else np.nan
    return np.nan


def _count_closed_groups(matrix: Any) -> int:
    """Count the groups of clients that hear nobody else. Each gives an eigenvalue 1."""
    count, group = connected_components(matrix > 0, connection="strong")
    receivers, senders = (group[ends] for ends in matrix.nonzero())
    return int(count) - len(np.unique(receivers[receivers != senders]))


def _estimate_rate(steps: Sequence[Any], vector: Vector) -> float:
    """Estimate the rate by a short power iteration. Return 0 if the clients reach exact consensus."""
    lengths = []
    for step in list(steps) * max(2, 60 // len(steps)):
        vector = step @ (vector / np.linalg.norm(vector))
        vector -= vector.mean()
        lengths.append(np.linalg.norm(vector))
        if lengths[-1] < 1e-12:
            return 0.0
    return float(np.exp(np.log(lengths[-len(steps) :]).mean()))


def _solve_by_arnoldi(steps: Sequence[Any], start: Vector, rough: float, restarts: int) -> float:
    def apply(vector: Vector) -> Vector:
        for step in steps:
            # Centering turns the eigenvalue 1 into 0. Scaling keeps the product above the solver's tolerance.
            vector = step @ vector
            vector = (vector - vector.mean()) / rough
        return vector

    product = LinearOperator(steps[0].shape, apply, dtype=float)
    values = eigs(product, k=3, ncv=40, v0=start, tol=1e-10, maxiter=restarts, return_eigenvectors=False)
    return rough * float(np.abs(values).max() ** (1 / len(steps)))


def _solve_by_inversion(steps: Sequence[Any], start: Vector) -> float:
    """Separate the crowded eigenvalues of a graph that mixes slowly. Such a graph has sparse LU factors."""
    product = sparse.csc_matrix(reduce(lambda total, step: step @ total, steps))
    options = {"v0": start, "tol": 1e-10, "return_eigenvectors": False}
    moduli = sorted(np.abs(eigs(product, k=4, sigma=1 + 1e-7, maxiter=300, **options)))[:-1]
    # This converges only if an eigenvalue is close to -1, as on a bipartite graph with `self_weight: 0`.
    with suppress(ArpackNoConvergence):
        moduli.extend(np.abs(eigs(product, k=1, sigma=-1 - 1e-7, maxiter=10, **options)))
    return float(max(moduli) ** (1 / len(steps)))
