"""FedStale: combine fresh and stale client updates, with weight beta on the stale ones.

Rodio and Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024, arXiv 2405.04171. With
a_i = `weights`, p_i = `probabilities`, h_i the client's memory before this round, and H = sum_i a_i h_i:

    v = sum_S (a_i / p_i) (delta_i - beta h_i) + beta H
    then, on S only:  H <- H + sum_S a_i (delta_i - h_i),   h_i <- delta_i

With `on_empty: apply`, the update is unbiased for every fixed beta, including beta > 1. Under independent participation
its conditional variance is

    sum_i a_i^2 (1 - p_i) / p_i ||delta_i - beta h_i||^2

beta = 0 is exactly FedAvg with `normalise: inverse_probability`. beta = 1 is FedVARP with that normalization, if
`memory.of` is the same. FedStale's default is `memory.of: update`, which uses h_i as it was sent, like the authors'
code. With `gradient`, h_i and H are rescaled by lr_t / lr_i, which only matters if the learning rate changes.

`beta: auto` estimates the beta that minimizes the variance:

    beta* = sum_i q_i <delta_i, h_i> / sum_i q_i ||h_i||^2,      q_i = a_i^2 (1 - p_i) / p_i

In each round, the participants' terms times 1/p_i give unbiased estimates of both sums. The estimates enter moving
averages with weight 0.2, and beta is the ratio of the averages, clipped to [0, `beta_max`]. Only earlier rounds count,
so beta does not depend on the current participants. Beta starts at 1/2. It keeps its value while all memories are zero
or all p_i are 1. The formula assumes independent participation (`bernoulli`, `full`, or groups of these) with known
p_i. With any other process, or with estimated or different listed p_i, it is a heuristic, and the summary and the
metric `beta_heuristic` say so. The metric `beta` reports the value. For a process that is not independent, list the
p_i.

`beta: per_client` gives each client its own beta_i, after MMFL-StaleVR (arXiv 2504.05138):

    v = sum_S (a_i / p_i) (delta_i - beta_i h_i) + sum_i a_i beta_i h_i

The variance is least at beta_i = <delta_i, h_i> / ||h_i||^2. fedsim uses the value from the client's last
participation, clipped to [0, `beta_max`], which keeps the update unbiased. This estimate is not the paper's. Each
beta_i starts at 1/2 and stays there while h_i = 0. There is no running mean, so each round reads all stored updates.
The metric `beta` reports the mean of the beta_i, and the vector `client_beta` reports each.

State: H, float64, O(d), plus O(N) counters with `probabilities: estimated`. The hosts store the memories h_i (N x d).
Empty round: `on_empty: apply` moves the model by beta H, as the formula says. `skip` changes neither the model nor H,
which biases the update by -beta P(empty) H.

Departures from the paper: the a_i can be proportional to the number of examples, and the p_i can be listed or
estimated. To match the authors' code, set `probabilities: estimated`, `weights: examples`, `on_empty: skip` and
`server_weight_decay: 5e-4`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.config.plain import LATER
from fedsim.core.contracts import (
    Asked,
    ClientDots,
    Cohort,
    Diagnostics,
    Dot,
    LinearSum,
    MemoryOf,
    Parameters,
    Population,
    Rule,
    Sums,
    Vector,
)
from fedsim.strategies import inverse
from fedsim.strategies.inverse import InverseProbabilities, Probabilities

START, NEW = 0.5, 0.2
"""The initial value of `beta: auto`, and the weight of the newest round in its moving averages."""


@dataclass(frozen=True)
class AutoBeta:
    """The state of `beta: auto`: two moving averages, their ratio beta, and whether its formula holds for this run."""

    product: float
    square: float
    beta: float
    exact: bool

    def advance(self, product: float, square: float, largest: float) -> AutoBeta:
        """Return the state after a round with these sums."""
        product = (1 - NEW) * self.product + NEW * product
        square = (1 - NEW) * self.square + NEW * square
        beta = min(max(product / square, 0.0), largest) if square > 0 else self.beta  # 0 until memories exist
        return AutoBeta(product, square, beta, self.exact)


@dataclass(frozen=True)
class StaleState:
    """FedStale's server state.

    It holds the weighted mean H (d,) of the stored updates, the source of the factors 1/p_i, the state of `beta: auto`,
    and each client's beta (N,) under `beta: per_client`.
    """

    mean: Vector
    inverse: InverseProbabilities
    auto: AutoBeta | None = None
    betas: Vector | None = None


@dataclass(frozen=True, kw_only=True)
class FedStale(Rule):
    """FedStale: combine fresh and stale client updates, with weight beta on the stale ones (Rodio & Neglia 2024).

    >>> rule = FedStale(beta=0.5)
    >>> population = Population(np.ones(2, np.int64), np.array([0.5, 0.5]), np.array([0.5, 1.0]))
    >>> state = replace(rule.start(np.zeros(1, np.float32), population), mean=np.array([4.0]))
    >>> asked = rule.ask(state, Cohort(1, np.array([0])))
    >>> asked["update"].fresh.tolist(), asked["update"].stale.tolist(), asked["innovation"].fresh.tolist()
    ([1.0], [-0.5], [0.5])
    >>> after, update = rule.step(state, Cohort(1, np.array([0])), {"update": np.ones(1), "innovation": np.ones(1)})
    >>> update.tolist(), after.mean.tolist()
    ([3.0], [5.0])
    """

    remembers: ClassVar[bool] = True
    forms: ClassVar[tuple[str, ...]] = ("beta",)
    memory_of: ClassVar[MemoryOf] = "update"

    name: Literal["fedstale"] = "fedstale"
    beta: Annotated[float, Ge(0)] | Literal["auto", "per_client"] = 0.5
    """The weight of stale updates: beta h_i is subtracted from each fresh update, and beta H is added. May exceed 1."""
    beta_max: Annotated[float, Gt(0)] | None = field(default=None, metadata=LATER)
    """The upper limit for `beta: auto` and `beta: per_client`; null means 1. May exceed 1."""
    probabilities: Probabilities = "known"
    """The source of the participation probabilities p_i."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by beta H or skip the round."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Reject `beta_max` together with a fixed beta."""
        if self.beta_max is not None and not isinstance(self.beta, str):
            yield "beta_max", f"only applies to `beta: auto` and `per_client`, but beta is {self.beta:g}; remove it"

    def needs_coins(self) -> str | None:
        """Return "beta" if `beta: auto` needs independent participation. Listing the p_i accepts it as a heuristic."""
        return "beta" if self.beta == "auto" and not isinstance(self.probabilities, tuple) else None

    def unbiased(self) -> bool:
        """Return True for a fixed or per-client beta with known p_i, if empty rounds also move the model."""
        return self.needs_probabilities() and self.on_empty == "apply" and self.beta != "auto"

    def needs_probabilities(self) -> bool:
        """Return True if the p_i must come from the participation process."""
        return self.probabilities == "known"

    def start(self, params: Parameters, population: Population) -> StaleState:
        """Start with the mean H of the stored updates at zero."""
        known = inverse.create_inverse_probabilities(self.probabilities, population)
        if self.beta == "per_client":
            return StaleState(np.zeros(0), known, betas=np.full(population.num_clients, self._get_beta_limit(START)))
        auto = (
            AutoBeta(0.0, 0.0, self._get_beta_limit(START), known.is_exact(population)) if self.beta == "auto" else None
        )
        return StaleState(np.zeros(len(params)), known, auto)

    def _get_beta_limit(self, beta: float) -> float:
        return min(beta, 1.0 if self.beta_max is None else self.beta_max)

    def _get_beta(self, state: StaleState) -> float:
        return state.auto.beta if self.beta == "auto" and state.auto is not None else float(self.beta)

    def ask(self, state: StaleState, cohort: Cohort) -> dict[str, Asked]:
        """Request the corrected update, the change of H, and the two sums that `beta: auto` needs."""
        weights, factors = (v[cohort.clients] for v in (state.inverse.population.weights, state.inverse.get_factors()))
        scaled = weights * factors  # a_i / p_i
        if state.betas is not None:
            stale, ones = state.inverse.population.weights * state.betas, np.ones(len(cohort))  # a_i beta_i
            return {
                "update": LinearSum(scaled, stale[cohort.clients] * (1 - factors)),
                "absent": LinearSum(np.zeros(len(stale)), stale, over="all memories"),
                "products": ClientDots(ones, "delta", "h"),
                "squares": ClientDots(ones, "h", "h"),
            }
        asked: dict[str, Asked] = {
            "update": LinearSum(scaled, -self._get_beta(state) * scaled),
            # H must sum the memories as stored, after rounding
            "innovation": LinearSum(weights, -weights, stored=True),
        }
        if self.beta == "auto":
            each = scaled * weights * (factors - 1)  # q_i / p_i
            asked |= {"product": Dot(each, "delta", "h"), "square": Dot(each, "h", "h")}
        return asked

    def step(self, state: StaleState, cohort: Cohort, sums: Sums) -> tuple[StaleState, Vector | None]:
        """Compute the update with the old mean H of the stored updates, then update H."""
        after = state.inverse.advance(cohort)
        if len(cohort) == 0 and self.on_empty == "skip":
            return replace(state, inverse=after), None
        if state.betas is not None:
            betas, seen = state.betas.copy(), sums["squares"][:, 0] > 0
            best = sums["products"][seen, 0] / sums["squares"][seen, 0]
            betas[cohort.clients[seen]] = np.clip(best, 0.0, self._get_beta_limit(np.inf))
            return replace(state, inverse=after, betas=betas), sums["update"] + sums["absent"]
        # Beta and H are from before the round, as in `ask`.
        update = sums["update"] + self._get_beta(state) * state.mean
        auto = state.auto
        if auto is not None:
            auto = auto.advance(float(sums["product"][0]), float(sums["square"][0]), self._get_beta_limit(np.inf))
        return StaleState(state.mean + sums["innovation"], after, auto), update

    def memory_mean(self, state: StaleState) -> Vector | None:
        """Return the weighted mean H of the stored updates, or None under `beta: per_client`."""
        return state.mean if state.betas is None else None

    def diagnostics(self, state: StaleState, cohort: Cohort) -> Diagnostics:
        """Report the estimate of 1/p_i if there is one, and the round's beta unless it is fixed."""
        base = state.inverse.diagnostics(cohort)
        if state.betas is not None:
            values = {**base.values, "beta": float(state.betas.mean())}
            return Diagnostics(values, {**base.vectors, "client_beta": state.betas})
        if state.auto is None:
            return base
        values = {"beta": state.auto.beta, "beta_heuristic": float(not state.auto.exact)}
        return replace(base, values={**base.values, **values}, heuristics=() if state.auto.exact else ("beta",))
