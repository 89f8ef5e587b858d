"""FedStale: combine fresh and stale client updates, with weight beta on the stale ones.

Rodio and Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024, arXiv 2405.04171. Let S
be the participants, a_i the client weights and p_i the participation probabilities. Let delta_i be client i's new
update, h_i its stored update from before this round, and H = sum_i a_i h_i. The server's update v is:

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

The server keeps H in float64, plus counters for each client with `probabilities: estimated`. The workers store one h_i
per client. In an empty round, `on_empty: apply` moves the model by beta H, as the formula says. `skip` changes neither
the model nor H, which biases the update by -beta P(empty) H.

Departures from the paper: the a_i can be proportional to the number of examples, and the p_i can be listed or
estimated. To match the authors' code, set `probabilities: estimated`, `weights: examples`, `on_empty: skip` and
`server_weight_decay: 5e-4`. After a long absence an estimated 1/p_i is large, and `cutoff` bounds it as in FedAU.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.config.serialization import ADDED_LATER
from fedsim.core.contracts import (
    ClientDots,
    Cohort,
    Diagnostics,
    Dot,
    LinearSum,
    MemoryOf,
    Parameters,
    Population,
    Rule,
    SumRequest,
    Sums,
    Vector,
)
from fedsim.strategies.inverse_probability import (
    Cutoff,
    InverseProbabilities,
    Probabilities,
    create_inverse_probabilities,
    get_cutoff,
)

INITIAL_BETA = 0.5
AVERAGING_RATE = 0.2
"""The weight of the newest round in the moving averages of `beta: auto`."""


@dataclass(frozen=True)
class AutoBetaState:
    """The running estimate of beta*.

    Attributes
    ----------
    product, square : the moving averages of its numerator and its denominator.
    beta : their ratio, clipped.
    exact : whether clients take part independently with known p_i, as the formula assumes.
    """

    product: float
    square: float
    beta: float
    exact: bool

    def update_beta_estimate(self, product: float, square: float, largest: float) -> AutoBetaState:
        """Add one round's estimates of both sums, and clip beta to [0, largest]."""
        product = (1 - AVERAGING_RATE) * self.product + AVERAGING_RATE * product
        square = (1 - AVERAGING_RATE) * self.square + AVERAGING_RATE * square
        beta = min(max(product / square, 0.0), largest) if square > 0 else self.beta  # 0 until memories exist
        return AutoBetaState(product, square, beta, self.exact)


@dataclass(frozen=True)
class FedStaleState:
    """The server's state for FedStale and FedVARP.

    Attributes
    ----------
    mean : H.
    inverse : the weights 1/p_i.
    auto : the estimate for `beta: auto`.
    betas : the beta_i for `beta: per_client`.
    """

    mean: Vector
    inverse: InverseProbabilities
    auto: AutoBetaState | None = None
    betas: Vector | None = None


@dataclass(frozen=True, kw_only=True)
class FedStale(Rule[FedStaleState]):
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

    privacy_kinds = ("dp_sgd", "local")
    stores_updates: ClassVar[bool] = True
    variant_options: ClassVar[tuple[str, ...]] = ("beta",)
    memory_of: ClassVar[MemoryOf] = "update"

    paper_name: ClassVar[str] = "FedStale"
    paper_symbols: ClassVar[dict[str, str]] = {"beta": "β"}

    name: Literal["fedstale"] = "fedstale"
    beta: Annotated[float, Ge(0)] | Literal["auto", "per_client"] = 0.5
    """The weight of stale updates: beta h_i is subtracted from each fresh update, and beta H is added. May exceed 1."""
    beta_max: Annotated[float, Gt(0)] | None = field(default=None, metadata=ADDED_LATER)
    """The upper limit for `beta: auto` and `beta: per_client`; null means 1. May exceed 1."""
    probabilities: Probabilities = "known"
    """The source of the participation probabilities p_i."""
    cutoff: Cutoff = field(default=None, metadata=ADDED_LATER)
    """With `probabilities: estimated`, the longest interval that is counted (FedAU's K), and so the largest 1/p_i."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by beta H or skip the round."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.beta_max is not None and not isinstance(self.beta, str):
            yield "beta_max", f"only applies to `beta: auto` and `per_client`, but beta is {self.beta:g}; remove it"

    def get_option_needing_independence(self) -> str | None:
        return "beta" if self.beta == "auto" and not isinstance(self.probabilities, tuple) else None

    @property
    def sampled_sums(self) -> tuple[str, ...]:
        return ("update", "absent") if self.beta == "per_client" else ("update",)

    def is_unbiased(self) -> bool:
        return self.needs_probabilities() and self.on_empty == "apply" and self.beta != "auto"

    def needs_probabilities(self) -> bool:
        return self.probabilities == "known"

    def start(self, params: Parameters, population: Population) -> FedStaleState:
        inverse = create_inverse_probabilities(self.probabilities, population, get_cutoff(self))
        beta = self._clip_beta(INITIAL_BETA)
        if self.beta == "per_client":
            return FedStaleState(np.zeros(0), inverse, betas=np.full(population.num_clients, beta))
        auto = None
        if self.beta == "auto":
            auto = AutoBetaState(0.0, 0.0, beta, inverse.matches_independent_sampling(population))
        return FedStaleState(np.zeros(len(params)), inverse, auto)

    def _clip_beta(self, beta: float) -> float:
        return min(beta, 1.0 if self.beta_max is None else self.beta_max)

    def _get_beta(self, state: FedStaleState) -> float:
        return state.auto.beta if self.beta == "auto" and state.auto is not None else float(self.beta)

    def ask(self, state: FedStaleState, cohort: Cohort) -> dict[str, SumRequest]:
        """Request the sums for v, H and, if it is estimated, beta."""
        weights = state.inverse.population.weights[cohort.clients]
        factors = state.inverse.get_factors(cohort)
        scaled = weights * factors  # a_i / p_i
        if state.betas is not None:
            stale = state.inverse.population.weights * state.betas  # a_i beta_i
            ones = np.ones(len(cohort))
            return {
                "update": LinearSum(scaled, stale[cohort.clients] * (1 - factors)),
                "absent": LinearSum(np.zeros(len(stale)), stale, over="all memories"),
                "products": ClientDots(ones, "delta", "h"),
                "squares": ClientDots(ones, "h", "h"),
            }
        requests: dict[str, SumRequest] = {
            "update": LinearSum(scaled, -self._get_beta(state) * scaled),
            # H must sum the memories as stored, after rounding
            "innovation": LinearSum(weights, -weights, stored=True),
        }
        if self.beta == "auto":
            dot_weights = scaled * weights * (factors - 1)  # q_i / p_i
            requests |= {"product": Dot(dot_weights, "delta", "h"), "square": Dot(dot_weights, "h", "h")}
        return requests

    def step(self, state: FedStaleState, cohort: Cohort, sums: Sums) -> tuple[FedStaleState, Vector | None]:
        """Compute v, then update H and the estimates."""
        after = state.inverse.update_estimate(cohort)
        if len(cohort) == 0 and self.on_empty == "skip":
            return replace(state, inverse=after), None
        if state.betas is not None:
            betas = state.betas.copy()
            seen = sums["squares"][:, 0] > 0
            best = sums["products"][seen, 0] / sums["squares"][seen, 0]
            betas[cohort.clients[seen]] = np.clip(best, 0.0, self._clip_beta(np.inf))
            return replace(state, inverse=after, betas=betas), sums["update"] + sums["absent"]
        # Beta and H are from before the round, as in `ask`.
        update = sums["update"] + self._get_beta(state) * state.mean
        auto = state.auto
        if auto is not None:
            auto = auto.update_beta_estimate(
                float(sums["product"][0]), float(sums["square"][0]), self._clip_beta(np.inf)
            )
        return FedStaleState(state.mean + sums["innovation"], after, auto), update

    def get_stored_update_mean(self, state: FedStaleState) -> Vector | None:
        """Return H, which `beta: per_client` does not keep."""
        return state.mean if state.betas is None else None

    def build_diagnostics(self, state: FedStaleState, cohort: Cohort) -> Diagnostics:
        base = state.inverse.build_diagnostics(cohort)
        if state.betas is not None:
            values = {**base.values, "beta": float(state.betas.mean())}
            return Diagnostics(values, {**base.vectors, "client_beta": state.betas})
        if state.auto is None:
            return base
        values = {"beta": state.auto.beta, "beta_heuristic": float(not state.auto.exact)}
        return replace(base, values={**base.values, **values}, heuristics=() if state.auto.exact else ("beta",))
