"""FedEx-LoRA (Singhal et al., ACL 2025), which aggregates adapters exactly.

The factors are aggregated as in FedIT, and the aggregation error is added to the base:

    W0 <- W0 + s (sum_i a_i B_i A_i - B* A*)

The new W0 + s B* A* is then the mean of the clients' W0 + s B_i A_i.

The paper uses FedAvg. Any other linear strategy moves the factors by dB* = sum_j c_j dB_j and dA* = sum_j c_j dA_j,
where j runs over this round's updates and the stored ones. fedsim applies the same c_j to the products:

    W0 <- W0 + s (sum_j c_j dB_j dA_j - dB* dA*) = W0 + s sum_j c_j dB_j (dA_j - dA*)

W then changes by sum_j c_j s ((B + dB_j)(A + dA_j) - B A), so a strategy that is unbiased for the factors is unbiased
for the model. With FedAvg's weights, both formulas agree.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from fedsim.core.sums import Vector
from fedsim.models.lora.methods.base import LoraMethod


@dataclass(frozen=True)
class FedEx(LoraMethod):
    """Aggregate both factors, and add the aggregation error to the base."""

    name: str = "fedex"
    moves_base: ClassVar[bool] = True


def factorize_error(coefficients: Vector, d_b: Vector, d_a: Vector) -> tuple[Vector, Vector]:
    """Return L (k, m, r) and R (k, r, n) such that sum_j L_j R_j = sum_j c_j dB_j dA_j - dB* dA*.

    Parameters
    ----------
    coefficients : (k,) the c_j.
    d_b, d_a : (k, m, r) and (k, r, n), the changes of the factors of one layer.
    """
    return coefficients[:, None, None] * d_b, d_a - np.einsum("j,jrn->rn", coefficients, d_a)


def bound_error_rank(coefficients: Vector, rank: int) -> int:
    """Return the rank at which the aggregation error is sent to the clients.

    If the coefficients sum to 1, one client's term follows from the others, and the rank is lower.

    >>> bound_error_rank(np.array([0.5, 0.5]), 8), bound_error_rank(np.array([2.0, 0.5, 0.0]), 8)
    (8, 16)
    """
    return rank * (int(np.count_nonzero(coefficients)) - int(abs(coefficients.sum() - 1.0) < 1e-12))
