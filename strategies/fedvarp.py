"""FedVARP: reduce the variance of partial participation by using stored updates for absent clients.

Jhunjhunwala et al., "FedVARP: tackling the variance due to partial client participation in federated learning", UAI
2022, arXiv 2207.14130, Algorithm 2. Let S be the participants, delta_i their new updates, and h_i the stored update of
client i. The literature uses two forms of the server's update v, and `normalise` selects one:

    participants          v = H + (1/|S|) sum_S (delta_i - h_i),  then H <- H + (1/N) sum_S (delta_i - h_i)
                          the paper's form: H = (1/N) sum_i h_i, with S a uniform sample of fixed size
    inverse_probability   v = sum_S (a_i/p_i)(delta_i - h_i) + H,  H = sum_i a_i h_i;  this is FedStale(beta=1)

Both forms then set h_i <- delta_i on S. They agree if a_i = 1/N and p_i = |S|/N. With unequal p_i, dividing by a random
|S| is biased, so state the form when you report results.

The paper stores delta_i / (lr tau), where tau is the number of local steps. The default, `memory: {of: gradient}`, does
the same apart from tau: if the learning rate changes, h_i and H are rescaled by lr_t / lr_i. With `memory: {of:
update}`, h_i is the update as it was sent.

The server keeps H in float64, and the workers store one h_i per client. In an empty round, `on_empty: apply` moves the
model by H, and `skip` changes neither the model nor H.

Departures from the paper: the cohort size can vary. Clients can take different numbers of steps, and their updates are
not divided by these numbers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import numpy as np

from fedsim.core.config.key_aliases import accept_keyword_aliases
from fedsim.core.contracts import Cohort, Diagnostics, LinearSum, Parameters, Population, Rule, SumRequest, Sums, Vector
from fedsim.strategies.fedstale import FedStaleState
from fedsim.strategies.inverse_probability import (
    Cutoff,
    Probabilities,
    check_uniform_weights,
    create_inverse_probabilities,
    imply_cutoff,
)


@accept_keyword_aliases
@dataclass(frozen=True, kw_only=True)
class FedVARP(Rule[FedStaleState]):
    """FedVARP: use stored updates in place of absent clients to reduce variance (Jhunjhunwala et al. 2022).

    >>> rule = FedVARP()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(4, np.int64), np.full(4, 0.25)))
    >>> state = replace(state, mean=np.array([1.0]))
    >>> after, update = rule.step(state, Cohort(1, np.array([0, 3])), {"update": np.full(1, 8.0),
    ...                                                               "innovation": np.full(1, 8.0)})
    >>> update.tolist(), after.mean.tolist()
    ([5.0], [3.0])
    """

    privacy_kinds = ("dp_sgd", "local")
    stores_updates: ClassVar[bool] = True
    variant_options: ClassVar[tuple[str, ...]] = ("normalise",)

    name: Literal["fedvarp"] = "fedvarp"
    normalise: Literal["participants", "inverse_probability"] = "participants"
    """Divide by the number of participants as in the paper, or scale by 1/p_i, which is unbiased."""
    probabilities: Probabilities = "known"
    """The source of p_i for `normalise: inverse_probability`."""
    cutoff: Cutoff = None
    """With `probabilities: estimated`, the longest interval that is counted (FedAU's K), and so the largest 1/p_i. It
    is then 50 by default, and null means no bound."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by the mean of the stored updates, or skip the round."""

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        return {**super().implied_defaults, **imply_cutoff(self)}

    def start(self, params: Parameters, population: Population) -> FedStaleState:
        source = self.probabilities if self.normalise == "inverse_probability" else "known"
        inverse = create_inverse_probabilities(source, population, self.cutoff)
        return FedStaleState(np.zeros(len(params)), inverse)

    def ask(self, state: FedStaleState, cohort: Cohort) -> Mapping[str, SumRequest]:
        """Request sum_S (delta_i - h_i): exact for v, and with delta_i rounded as it is stored for H."""
        for_v = for_mean = np.ones(len(cohort))
        if self.normalise == "inverse_probability":
            for_mean = state.inverse.population.weights[cohort.clients]  # a_i
            for_v = for_mean * state.inverse.get_factors(cohort)  # a_i / p_i
        return {"update": LinearSum(for_v, -for_v), "innovation": LinearSum(for_mean, -for_mean, stored=True)}

    def step(self, state: FedStaleState, cohort: Cohort, sums: Sums) -> tuple[FedStaleState, Vector | None]:
        inverse = state.inverse.update_estimate(cohort)
        if len(cohort) == 0:
            return replace(state, inverse=inverse), state.mean if self.on_empty == "apply" else None
        if self.normalise == "participants":
            v = state.mean + sums["update"] / len(cohort)
            mean = state.mean + sums["innovation"] / inverse.population.num_clients
        else:
            v = state.mean + sums["update"]
            mean = state.mean + sums["innovation"]
        return FedStaleState(mean, inverse), v

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.normalise == "participants":
            yield from check_uniform_weights(self.weights, "fedvarp with normalise: participants")

    @property
    def sampled_sums(self) -> tuple[str, ...]:
        return ("update",) if self.normalise == "inverse_probability" else ()

    def is_unbiased(self) -> bool:
        return self.needs_probabilities() and self.on_empty == "apply"

    def needs_probabilities(self) -> bool:
        return self.normalise == "inverse_probability" and self.probabilities == "known"

    def get_stored_update_mean(self, state: FedStaleState) -> Vector:
        return state.mean

    def build_diagnostics(self, state: FedStaleState, cohort: Cohort) -> Diagnostics:
        return state.inverse.build_diagnostics(cohort)
