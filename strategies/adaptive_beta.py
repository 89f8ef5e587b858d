"""Estimates of FedStale's beta, in the notation of `fedstale`. They are not part of its paper.

`beta: auto` estimates the beta that minimizes the variance:

    beta* = sum_i q_i <delta_i, h_i> / sum_i q_i ||h_i||^2,      q_i = a_i^2 (1 - p_i) / p_i

In each round, the participants' terms times 1/p_i give unbiased estimates of both sums. The estimates enter moving
averages with weight 0.2, and beta is the ratio of the averages, clipped to [0, `beta_max`]. Only earlier rounds count,
so beta does not depend on the current participants. Beta starts at 1/2. It keeps its value while all stored updates are
zero or all p_i are 1. The formula assumes independent participation (`bernoulli`, `full`, or groups of these) with
known p_i. With any other process, or with estimated or different listed p_i, it is a heuristic, and the summary and the
metric `beta_heuristic` say so. The metric `beta` reports the value. For a process that is not independent, list the
p_i.

`beta: per_client` gives each client its own beta_i, after MMFL-StaleVR (arXiv 2504.05138):

    v = sum_S (a_i / p_i) (delta_i - beta_i h_i) + sum_i a_i beta_i h_i

The variance is least at beta_i = <delta_i, h_i> / ||h_i||^2. fedsim uses the value from the client's last
participation, clipped to [0, `beta_max`], which keeps the update unbiased. This estimate is not the paper's. Each
beta_i starts at 1/2 and stays there while h_i = 0. There is no running mean, so each round reads all stored updates.
The metric `beta` reports the mean of the beta_i, and the vector `client_beta` reports each.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedsim.core.contracts import ClientDots, Cohort, Diagnostics, Dot, LinearSum, SumRequest, Sums, Vector
from fedsim.strategies.inverse_probability import InverseProbabilities

INITIAL_BETA = 0.5
AVERAGING_RATE = 0.2


@dataclass(frozen=True)
class AutoBetaState:
    """The moving averages of the numerator and the denominator of beta*. `exact`: its assumptions hold."""

    product: float
    square: float
    beta: float
    exact: bool

    def ask(self, a: Vector, inverse_p: Vector) -> dict[str, SumRequest]:
        weights = a * inverse_p * a * (inverse_p - 1)  # q_i / p_i
        return {"product": Dot(weights, "delta", "h"), "square": Dot(weights, "h", "h")}

    def update_beta_estimate(self, product: float, square: float, largest: float) -> AutoBetaState:
        product = (1 - AVERAGING_RATE) * self.product + AVERAGING_RATE * product
        square = (1 - AVERAGING_RATE) * self.square + AVERAGING_RATE * square
        beta = min(max(product / square, 0.0), largest) if square > 0 else self.beta
        return AutoBetaState(product, square, beta, self.exact)


def ask_per_client(betas: Vector, inverse: InverseProbabilities, cohort: Cohort) -> dict[str, SumRequest]:
    """Request the sums for v and for the next beta_i."""
    a = inverse.population.weights
    inverse_p = inverse.get_factors(cohort)
    ones = np.ones(len(cohort))
    return {
        "update": LinearSum(a[cohort.clients] * inverse_p, (a * betas)[cohort.clients] * (1 - inverse_p)),
        "absent": LinearSum(np.zeros(len(a)), a * betas, over="all memories"),
        "products": ClientDots(ones, "delta", "h"),
        "squares": ClientDots(ones, "h", "h"),
    }


def step_per_client(betas: Vector, cohort: Cohort, sums: Sums, largest: float) -> tuple[Vector, Vector]:
    """Return the next beta_i, and v."""
    betas = betas.copy()
    seen = sums["squares"][:, 0] > 0
    betas[cohort.clients[seen]] = np.clip(sums["products"][seen, 0] / sums["squares"][seen, 0], 0.0, largest)
    return betas, sums["update"] + sums["absent"]


def report_beta(base: Diagnostics, auto: AutoBetaState | None, betas: Vector | None) -> Diagnostics:
    """Add the estimate of beta, if there is one."""
    if betas is not None:
        return Diagnostics({**base.values, "beta": float(betas.mean())}, {**base.vectors, "client_beta": betas})
    if auto is None:
        return base
    values = {**base.values, "beta": auto.beta, "beta_heuristic": float(not auto.exact)}
    return replace(base, values=values, heuristics=() if auto.exact else ("beta",))
