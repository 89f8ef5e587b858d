"""FedStale among the recent clients: forget old stored updates, and divide by the sum of FedAU's weights.

This is fedsim's own variant, and not a published method. It takes the stored updates from FedVARP (Jhunjhunwala et al.,
UAI 2022), their weight beta from FedStale (Rodio and Neglia, ECAI 2024), and the weights w_i from FedAU (Wang and Ji,
ICLR 2024). Dividing by the sum of the weights is Hájek's estimator.

Let S be the participants of round t, a_i the client weights, delta_i the new updates, and w_i FedAU's weights from
before this round. Let R be the clients whose last reply was in the rounds t - `max_age` to t - 1. A client in R has the
stored update h_i, and all others have h_i = 0:

    v = sum_S a_i w_i (delta_i - beta h_i) / sum_S a_i w_i   +   beta sum_R a_i h_i / sum_(R or S) a_i
    then, on S only:  h_i <- delta_i

The rule needs no participation probabilities. It is biased: both denominators depend on who takes part, and R favors
the clients that come often.

`beta: 0` is FedAU divided by the sum of its weights, and stores no updates. With `cutoff: 1` as well, it is FedAvg.
`beta: 1, cutoff: 1` is FedVARP among the recent clients.

The server keeps FedAU's counters and each client's last round. The workers store the h_i of R only. If the learning
rate changes, h_i is rescaled to h_i lr_t / lr_i (`memory: {of: gradient}`, the default). In an empty round, the model
does not change, and the ages and FedAU's intervals advance.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.contracts import Cohort, Diagnostics, Ids, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.core.rng import Mask
from fedsim.core.update_age import mark_recent
from fedsim.strategies.inverse_probability import InverseProbabilities, create_inverse_probabilities


@dataclass(frozen=True)
class RecentState:
    """FedAU's weights, and the round of each client's last reply, which is 0 before its first."""

    inverse: InverseProbabilities
    last_round: Ids


@dataclass(frozen=True, kw_only=True)
class FedStaleRecent(Rule[RecentState]):
    """FedStale with recent updates only, and with normalized FedAU weights (fedsim's own variant; biased).

    >>> rule = FedStaleRecent(max_age=2)
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> state = RecentState(state.inverse, last_round=np.array([1, 2]))
    >>> rule.ask(state, Cohort(4, np.array([0, 1])))["update"].stale.tolist()  # Client 0's update is too old.
    [-0.0, -0.25]
    """

    privacy_kinds = ("dp_sgd", "local")
    sampled_sums: ClassVar[tuple[str, ...]] = ("update",)

    paper_name: ClassVar[str] = "FedStale-recent"
    paper_symbols: ClassVar[dict[str, str]] = {"beta": "β"}

    name: Literal["fedstale_recent"] = "fedstale_recent"
    beta: Annotated[float, Ge(0)] = 0.5
    """The weight of the stored updates; with 0, nothing is stored."""
    max_age: Annotated[int, Ge(1)] = 10
    """The number of rounds for which a client's update is kept after its reply."""
    cutoff: Annotated[int, Ge(1)] | None = 50
    """The longest interval between participations that is counted (FedAU's K); null means no cutoff."""

    def start(self, params: Parameters, population: Population) -> RecentState:
        inverse = create_inverse_probabilities("estimated", population, self.cutoff)
        return RecentState(inverse, np.zeros(population.num_clients, np.int64))

    def ask(self, state: RecentState, cohort: Cohort) -> dict[str, LinearSum]:
        a = state.inverse.population.weights
        aw = a[cohort.clients] * state.inverse.get_factors(cohort)
        if self.beta == 0:
            return {"update": LinearSum(aw)}
        recent = self._mark_recent(state, cohort)
        # Under a buffered server, a client can be in S twice, but it is in R once.
        is_first = np.diff(cohort.clients, prepend=-1) != 0
        return {
            # sum_S a_i w_i (delta_i - beta h_i)
            "update": LinearSum(aw, -self.beta * aw * recent[cohort.clients]),
            # sum_R a_i h_i, in two parts: over the clients that reply, and over the others
            "present": LinearSum(np.zeros(len(cohort)), (a * recent)[cohort.clients] * is_first),
            "absent": LinearSum(np.zeros(len(a)), a * recent, over="all memories"),
        }

    def step(self, state: RecentState, cohort: Cohort, sums: Sums) -> tuple[RecentState, Vector | None]:
        last_round = state.last_round.copy()
        last_round[cohort.clients] = cohort.round
        after = RecentState(state.inverse.update_estimate(cohort), last_round)
        if len(cohort) == 0:
            return after, None
        a = state.inverse.population.weights
        v = sums["update"] / np.sum(a[cohort.clients] * state.inverse.get_factors(cohort))
        if self.beta > 0:
            counted = self._mark_recent(state, cohort)
            counted[cohort.clients] = True  # R or S
            v += self.beta / a[counted].sum() * (sums["present"] + sums["absent"])
        return after, v

    def admit(self, state: RecentState, population: Population) -> RecentState:
        kept = state.last_round[: population.num_clients]
        return RecentState(state.inverse.admit(population), np.pad(kept, (0, population.num_clients - len(kept))))

    def _mark_recent(self, state: RecentState, cohort: Cohort) -> Mask:
        return mark_recent(state.last_round, cohort.round, self.max_age)

    @property
    def stores_updates(self) -> bool:  # type: ignore[override]  # It depends on an option.
        return self.beta > 0

    def get_max_update_age(self) -> int:
        return self.max_age

    def build_diagnostics(self, state: RecentState, cohort: Cohort) -> Diagnostics:
        return state.inverse.build_diagnostics(cohort)
