"""FedEx-LoRA (Singhal et al., ACL 2025), which aggregates adapters exactly.

A layer has the weight W0 + s B A, with the pretrained weight W0 and the scale s. The clients' factors B_i and A_i are
averaged with the weights a_i to B* and A*, as in FedIT. The aggregation error is then added to W0:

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

from fedsim.core.aggregation_requests import Vector
from fedsim.models.lora.methods.base import LoraMethod


@dataclass(frozen=True)
class FedEx(LoraMethod):
    """FedEx-LoRA: average both LoRA factors, and add a correction to the pretrained weights that makes this exact.

    The correction is the difference between the average of the clients' products B A and the product of the averaged
    factors.
    """

    name: str = "fedex"
    updates_base_weights: ClassVar[bool] = True


def factorize_aggregation_error(coefficients: Vector, d_b: Vector, d_a: Vector) -> tuple[Vector, Vector]:
    """Return the error of averaging a layer's LoRA factors separately, as a sum of low-rank products.

    The layer has a weight of shape (m, n) and LoRA factors B and A of rank r. Each client j of k clients has the
    aggregation weight c_j, and sends the changes dB_j and dA_j of its factors. The error is the weighted sum of the
    products minus the product of the weighted sums:

        sum_j c_j dB_j dA_j - (sum_j c_j dB_j) (sum_j c_j dA_j)

    The full error matrix is never formed. The result is two arrays, L of shape (k, m, r) and R of shape (k, r, n), such
    that sum_j L_j R_j equals the error.

    Parameters
    ----------
    coefficients : (k,) the aggregation weight c_j of each update.
    d_b, d_a : (k, m, r) and (k, r, n), the changes of the factors of one layer.
    """
    return coefficients[:, None, None] * d_b, d_a - np.einsum("j,jrn->rn", coefficients, d_a)


def compute_aggregation_error_rank(coefficients: Vector, rank: int) -> int:
    """Return an upper bound on the rank of the correction that FedEx-LoRA adds to a pretrained weight.

    The correction compensates for averaging the LoRA factors separately. Its rank determines how many bytes the clients
    download.

    `coefficients` are the clients' aggregation weights, and `rank` is the rank of the LoRA adapter. If k weights are
    nonzero, the bound is k * rank. If the weights also sum to 1, the bound is (k - 1) * rank.

    >>> compute_aggregation_error_rank(np.array([0.5, 0.5]), 8)
    8
    >>> compute_aggregation_error_rank(np.array([2.0, 0.5, 0.0]), 8)
    16
    """
    return rank * (int(np.count_nonzero(coefficients)) - int(abs(coefficients.sum() - 1.0) < 1e-12))
