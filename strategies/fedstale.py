"""FedStale: combine fresh and stale client updates, with weight beta on the stale ones.

Rodio and Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024, arXiv 2405.04171. Let S
be the participants, a_i the client weights and p_i the participation probabilities. Let delta_i be client i's new
update, h_i its stored update from before this round, and H = sum_i a_i h_i. The server's update v is:

    v = sum_S (a_i / p_i) (delta_i - beta h_i) + beta H
    then, on S only:  H <- H + sum_S a_i (delta_i - h_i),   h_i <- delta_i

With `on_empty: apply`, the update is unbiased for every fixed beta, including beta > 1. Under independent participation
its conditional variance is

    sum_i a_i^2 (1 - p_i) / p_i ||delta_i - beta h_i||^2

beta = 0 is exactly FedAvg with `normalise: inverse_probability`. beta = 1 is FedVARP with that normalization. If the
learning rate changes, h_i and H are rescaled by lr_t / lr_i, so that old updates do not outweigh new ones.

`beta: auto` and `beta: per_client` estimate beta while training; see `adaptive_beta`.

The server keeps H in float64, plus counters for each client with `probabilities: estimated`. The workers store one h_i
per client. In an empty round, `on_empty: apply` moves the model by beta H, as the formula says. `skip` changes neither
the model nor H, which biases the update by -beta P(empty) H.

Departures from the paper: the a_i can be proportional to the number of examples, and the p_i can be listed or
estimated. After a long absence an estimated 1/p_i would be large, so `cutoff` bounds it as in FedAU. To match the
authors' code, set `probabilities: estimated`, `cutoff: null`, `weights: examples`, `on_empty: skip` and
`server_weight_decay: 5e-4`. That code uses h_i as it was sent, which is `memory: {of: update}`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.contracts import (
    Cohort,
    Diagnostics,
    LinearSum,
    Parameters,
    Population,
    Rule,
    SumRequest,
    Sums,
    Vector,
)
from fedsim.strategies.adaptive_beta import INITIAL_BETA, AutoBetaState, ask_per_client, report_beta, step_per_client
from fedsim.strategies.inverse_probability import (
    Cutoff,
    InverseProbabilities,
    Probabilities,
    create_inverse_probabilities,
    imply_cutoff,
)


@dataclass(frozen=True)
class FedStaleState:
    """The state of FedStale and FedVARP: H, the 1/p_i, and the estimate for `beta: auto` or `beta: per_client`."""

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

    paper_name: ClassVar[str] = "FedStale"
    paper_symbols: ClassVar[dict[str, str]] = {"beta": "β"}

    name: Literal["fedstale"] = "fedstale"
    beta: Annotated[float, Ge(0)] | Literal["auto", "per_client"] = 0.5
    """The weight of stale updates: beta h_i is subtracted from each fresh update, and beta H is added. May exceed 1."""
    beta_max: Annotated[float, Gt(0)] | None = None
    """The upper limit for `beta: auto` and `beta: per_client`; null means 1. May exceed 1."""
    probabilities: Probabilities = "known"
    """The source of the participation probabilities p_i."""
    cutoff: Cutoff = None
    """With `probabilities: estimated`, the longest interval that is counted (FedAU's K), and so the largest 1/p_i. It
    is then 50 by default, and null means no bound."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by beta H or skip the round."""

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        return {**super().implied_defaults, **imply_cutoff(self)}

    def start(self, params: Parameters, population: Population) -> FedStaleState:
        inverse = create_inverse_probabilities(self.probabilities, population, self.cutoff)
        beta = min(INITIAL_BETA, self._largest_beta)
        if self.beta == "per_client":
            return FedStaleState(np.zeros(0), inverse, betas=np.full(population.num_clients, beta))
        auto = AutoBetaState(0.0, 0.0, beta, inverse.matches_independent_sampling(population))
        return FedStaleState(np.zeros(len(params)), inverse, auto if self.beta == "auto" else None)

    def ask(self, state: FedStaleState, cohort: Cohort) -> dict[str, SumRequest]:
        if state.betas is not None:
            return ask_per_client(state.betas, state.inverse, cohort)
        a = state.inverse.population.weights[cohort.clients]
        inverse_p = state.inverse.get_factors(cohort)
        requests: dict[str, SumRequest] = {
            # sum_S (a_i / p_i) (delta_i - beta h_i)
            "update": LinearSum(a * inverse_p, -self._get_beta(state) * (a * inverse_p)),
            # sum_S a_i (delta_i - h_i), with delta_i rounded as it is stored
            "innovation": LinearSum(a, -a, stored=True),
        }
        return requests if state.auto is None else requests | state.auto.ask(a, inverse_p)

    def step(self, state: FedStaleState, cohort: Cohort, sums: Sums) -> tuple[FedStaleState, Vector | None]:
        inverse = state.inverse.update_estimate(cohort)
        if len(cohort) == 0 and self.on_empty == "skip":
            return replace(state, inverse=inverse), None
        if state.betas is not None:
            betas, v = step_per_client(state.betas, cohort, sums, self._largest_beta)
            return replace(state, inverse=inverse, betas=betas), v
        # v = beta H + sum_S (a_i / p_i) (delta_i - beta h_i), with the H of the last round
        v = sums["update"] + self._get_beta(state) * state.mean
        mean = state.mean + sums["innovation"]
        auto = state.auto
        if auto is not None:
            auto = auto.update_beta_estimate(float(sums["product"][0]), float(sums["square"][0]), self._largest_beta)
        return FedStaleState(mean, inverse, auto), v

    def _get_beta(self, state: FedStaleState) -> float:
        return state.auto.beta if self.beta == "auto" and state.auto is not None else float(self.beta)

    @property
    def _largest_beta(self) -> float:
        return 1.0 if self.beta_max is None else self.beta_max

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

    def get_stored_update_mean(self, state: FedStaleState) -> Vector | None:
        return state.mean if state.betas is None else None

    def build_diagnostics(self, state: FedStaleState, cohort: Cohort) -> Diagnostics:
        return report_beta(state.inverse.build_diagnostics(cohort), state.auto, state.betas)
