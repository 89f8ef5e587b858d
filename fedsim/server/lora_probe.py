"""Measure the bias and variance of an update to a LoRA model by its effect on the weights, not on the factors.

LoRA adds s B A to a layer's weights, where s is a constant scale and B and A are the trained low-rank factors.

An update v = (dB, dA) at the server rate eta changes a layer by eta Y(v), where

    Y(v) = s (B dA + dB A + eta dB dA)

Other trained parameters, such as a head, count as they are. The reference is Y(g), the result of full participation.
Y is not linear, so E Y(v) differs from Y(E v) by s eta times the covariance of dB and dA. An update that is unbiased
for the factors is therefore biased for the model.

Under independent participation v = mu + sum_i x_i u_i, where the x_i = X_i - p_i have variance q_i = p_i (1 - p_i).
With U_ij = uB_i uA_j, B' = B + eta muB, A' = A + eta muA, and x_i^2 = q_i + (1 - 2 p_i) x_i:

    E Y = Y(mu) + s eta sum_i q_i U_ii
    variance = s^2 sum_i q_i |B' uA_i + uB_i A' + eta (1 - 2 p_i) U_ii|^2 + s^2 eta^2 sum_{i<j} q_i q_j |U_ij + U_ji|^2

All norms are exact. They come from products of the factors, and no random projection is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from fedsim.core.aggregation_requests import Vector
from fedsim.core.contracts import Parameters
from fedsim.models.lora.factors import AdapterLayout, mask_parameters_frozen_in_round
from fedsim.models.lora.low_rank_products import (
    compute_low_rank_inner_products,
    compute_squared_norm_of_product_sum,
    compute_squared_norms_of_products,
    matmul_reproducibly,
    sum_matrix_products,
)


@dataclass(frozen=True)
class LoraUpdateDistanceMeasure:
    """Measures squared distances between updates of LoRA factors by the change that they cause in the layers' weights.

    `params` is the current model, and `rate` is the server's learning rate.
    """

    adapters: AdapterLayout
    params: Parameters
    rate: float

    def compute_squared_norm(self, update: Vector) -> float:
        """Return the squared norm of the change that an update causes in the model's weights."""
        layers = zip(
            self.adapters.iterate_factors(self.params), self.adapters.iterate_factor_updates(update[None]), strict=True
        )
        total = sum(
            compute_squared_norm_of_product_sum(*_factorize_weight_changes(*factors, *change, self.rate))
            for factors, change in layers
        )
        return self.adapters.lora.scale**2 * total + float((update[self.adapters.non_lora_parameter_mask] ** 2).sum())

    def compute_sample_distances(self, updates: Vector, target: Vector) -> tuple[float, Vector]:
        """Return the squared distances from which the bias and variance of sampled LoRA updates are estimated.

        Distances are measured between the changes that the updates cause in the layers' weights.

        Parameters
        ----------
        updates : the sampled updates, one per row.
        target : the update under full participation.

        Returns
        -------
        The squared distance from the samples' mean to `target`, and the squared distance from each sample to that mean.
        """
        mean = updates.mean(axis=0)
        deviations = updates - mean
        others = self.adapters.non_lora_parameter_mask
        scale = self.adapters.lora.scale
        distance = float(((mean - target)[others] ** 2).sum())
        squares = (deviations[:, others] ** 2).sum(axis=1)
        for b, a, d_b, d_a, offset in self._iterate_factors_and_bias_per_layer(mean, deviations, target):
            covariance = self.rate / len(updates) * sum_matrix_products(d_b, d_a)
            left, right = _factorize_weight_changes(b, a, d_b, d_a, self.rate)
            cross = (matmul_reproducibly(left.swapaxes(1, 2), covariance) * right).sum(axis=(1, 2))
            squares += scale**2 * (compute_squared_norms_of_products(left, right) - 2 * cross + (covariance**2).sum())
            distance += scale**2 * float(((offset + covariance) ** 2).sum())
        return distance, np.maximum(squares, 0.0)

    def compute_exact_bias_and_variance(
        self, mean: Vector, contributions: Vector, p: Vector, target: Vector
    ) -> tuple[float, float]:
        """Return the exact squared bias and variance of the change that a LoRA update causes in the layers' weights.

        Client i takes part (X_i = 1) independently with probability `p[i]`, and then adds `contributions[i]` to the
        update. So the update is mean + sum_i (X_i - p_i) contributions_i, where `mean` is its expectation. The bias is
        measured from `target`, the update under full participation.
        """
        q = p * (1 - p)
        others = self.adapters.non_lora_parameter_mask
        scale = self.adapters.lora.scale
        bias = float(((mean - target)[others] ** 2).sum())
        variance = float((q * (contributions[:, others] ** 2).sum(axis=1)).sum())
        for b, a, u_b, u_a, offset in self._iterate_factors_and_bias_per_layer(mean, contributions, target):
            covariance = self.rate * sum_matrix_products(q[:, None, None] * u_b, u_a)
            single = compute_squared_norms_of_products(
                *_factorize_weight_changes(b, a, u_b, u_a, self.rate * (1 - 2 * p)[:, None, None])
            )
            grams = matmul_reproducibly(u_b.swapaxes(1, 2), u_b), matmul_reproducibly(u_a, u_a.swapaxes(1, 2))
            pairs = np.einsum("iab,jab->ij", *grams) + compute_low_rank_inner_products(
                u_b, u_a, crossed=True
            )  # |U_ij|^2 + <U_ij, U_ji>
            np.fill_diagonal(pairs, 0.0)
            bias += scale**2 * float(((offset + covariance) ** 2).sum())
            variance += scale**2 * float((q * single).sum() + self.rate**2 * np.einsum("i,ij,j->", q, pairs, q))
        return bias, variance

    def _iterate_factors_and_bias_per_layer(
        self, mean: Vector, rows: Vector, target: Vector
    ) -> Iterator[tuple[Vector, ...]]:
        """Yield, for each LoRA layer, the matrices that are needed to compute the bias and variance of a model update.

        Parameters
        ----------
        mean : the expected update.
        rows : other updates, such as the deviations of samples from `mean`, one per row.
        target : the update under full participation.

        Yields
        ------
        b, a : the layer's LoRA factors B and A after the update `mean` is applied.
        d_b, d_a : the change that each of `rows` makes to B and to A.
        bias : the product B A after `mean` minus the product after `target`, without LoRA's scale factor.
        """
        split = self.adapters.iterate_factor_updates
        layers = self.adapters.iterate_factors(self.params), split(mean), split(rows), split((target - mean)[None])
        for (b, a), (mean_b, mean_a), row_changes, target_change in zip(*layers, strict=True):
            moved = b + self.rate * mean_b, a + self.rate * mean_a
            yield (
                *moved,
                *row_changes,
                -sum_matrix_products(*_factorize_weight_changes(*moved, *target_change, self.rate)),
            )


def embed_lora_updates_as_vectors(adapters: AdapterLayout, params: Parameters, rows: Vector) -> Vector:
    """Represent k LoRA updates by short vectors, so that bias and variance can be measured with Euclidean distances.

    Each update causes a change in the layers' weights. The returned vectors have length k, and have the same inner
    products as these changes.
    """
    # Inner products suffice if the server corrects the base weights, as in FedEx-LoRA: the model then changes by a
    # linear combination of the updates' weight changes.
    others = rows[:, adapters.non_lora_parameter_mask]
    gram = matmul_reproducibly(others, others.T)
    for factors, change in zip(adapters.iterate_factors(params), adapters.iterate_factor_updates(rows), strict=True):
        gram += adapters.lora.scale**2 * compute_low_rank_inner_products(
            *_factorize_weight_changes(*factors, *change, 1.0)
        )
    if not np.isfinite(gram).all():  # The run is diverging.
        return np.full(gram.shape, np.nan)
    values, vectors = np.linalg.eigh(gram)
    embedded: Vector = vectors * np.sqrt(np.maximum(values, 0.0))
    return embedded


def zero_frozen_lora_factor(adapters: AdapterLayout, rows: Vector, round: int) -> Vector:
    """Zero the entries of model updates (..., d) for the LoRA matrix (A or B) that is frozen in a round."""
    paused = mask_parameters_frozen_in_round(adapters.lora, adapters.layout, round)
    return rows if paused is None else np.where(paused, 0.0, rows)


def _factorize_weight_changes(
    b: Vector, a: Vector, d_b: Vector, d_a: Vector, rate: float | Vector
) -> tuple[Vector, Vector]:
    """Return the changes that k LoRA updates cause in a layer's weights, each as a product of two low-rank matrices.

    If update i changes the factors B and A by dB_i and dA_i, the weight change is B dA_i + dB_i (A + rate dA_i), where
    `rate` is the server's learning rate. For a layer of shape (m, n) and LoRA rank r, the two results have the shapes
    (k, m, 2 r) and (k, 2 r, n).
    """
    left = np.concatenate([np.broadcast_to(b, d_b.shape), d_b], axis=2)
    return left, np.concatenate([d_a, a + rate * d_a], axis=1)
