"""FedAvg: average the participants' updates, with a choice of three normalizations.

McMahan et al., "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017, Algorithm 1.
Let S be the participants, delta_i their updates, a_i the client weights and p_i the participation probabilities.
`normalise` selects the server's update v:

    participants          v = (sum_S a_i delta_i) / (sum_S a_i)      biased if the p_i differ
    population            v =  sum_S a_i delta_i                     absent clients count as zero updates
    inverse_probability   v =  sum_S (a_i / p_i) delta_i             unbiased; a round's weights do not sum to 1

The server keeps no state, except one estimate of 1/p_i per client with `probabilities: estimated`. In an empty round,
the model does not change. With `server_noise`, however, `population` and `inverse_probability` still get the noise,
which `fedsim.server.sum_noise` adds.

Departures from the paper: the participation process selects the clients, so their number can vary, and the
normalization is an explicit option.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Ge, Gt, Lt

from fedsim.core.config.key_aliases import accept_keyword_aliases
from fedsim.core.contracts import Cohort, Diagnostics, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.inverse_probability import (
    Cutoff,
    InverseProbabilities,
    Probabilities,
    create_inverse_probabilities,
    imply_cutoff,
)


@accept_keyword_aliases
@dataclass(frozen=True, kw_only=True)
class FedAvg(Rule[InverseProbabilities]):
    """FedAvg: average the participants' updates, with a choice of three normalizations (McMahan et al. 2017).

    >>> import numpy as np
    >>> rule, cohort = FedAvg(normalise="participants"), Cohort(1, np.array([0, 2]))
    >>> population = Population(np.array([1, 1, 2]), np.array([0.25, 0.25, 0.5]))
    >>> state = rule.start(np.zeros(1, np.float32), population)
    >>> rule.ask(state, cohort)["update"].fresh.tolist()
    [0.25, 0.5]
    >>> rule.step(state, cohort, {"update": np.array([0.25 * 6 + 0.5 * 3])})[1].tolist()
    [4.0]
    """

    variant_options: ClassVar[tuple[str, ...]] = ("normalise",)
    name: Literal["fedavg"] = "fedavg"
    normalise: Literal["participants", "population", "inverse_probability"] = "participants"
    """Divide by the participants' weight, divide by the weight of all clients, or scale each update by 1/p_i."""
    probabilities: Probabilities = "known"
    """The source of p_i for `normalise: inverse_probability`."""
    cutoff: Cutoff = None
    """With `probabilities: estimated`, the longest interval that is counted (FedAU's K), and so the largest 1/p_i. It
    is then 50 by default, and null means no bound."""
    server_noise: Annotated[float, Ge(0)] = 0.0
    """Noise multiplier: the standard deviation of Gaussian noise on the sum of updates, divided by its sensitivity."""
    dp_delta: Annotated[float, Gt(0), Lt(1)] | None = None
    """The delta of client-level (epsilon, delta) differential privacy. If set, the run reports `dp_epsilon`."""

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        return {**super().implied_defaults, **imply_cutoff(self)}

    def start(self, params: Parameters, population: Population) -> InverseProbabilities:
        source = self.probabilities if self.normalise == "inverse_probability" else "known"
        return create_inverse_probabilities(source, population, self.cutoff)

    def ask(self, state: InverseProbabilities, cohort: Cohort) -> dict[str, LinearSum]:
        weights = state.population.weights[cohort.clients]
        scaled = weights * state.get_factors(cohort) if self.normalise == "inverse_probability" else weights
        return {"update": LinearSum(scaled)}

    def step(
        self, state: InverseProbabilities, cohort: Cohort, sums: Sums
    ) -> tuple[InverseProbabilities, Vector | None]:
        after = state.update_estimate(cohort)
        # Return None rather than zeros, so that a server optimizer and weight decay can skip the round too.
        if len(cohort) == 0:
            return after, None
        if self.normalise == "participants":
            return after, sums["update"] / state.population.weights[cohort.clients].sum()
        return after, sums["update"]

    @property
    def admits_clients(self) -> bool:
        needs_all = self.normalise == "inverse_probability" and self.probabilities != "estimated"
        return super().admits_clients and not needs_all

    def admit(self, state: InverseProbabilities, population: Population) -> InverseProbabilities:
        return state.admit(population)

    @property
    def privacy_kinds(self) -> tuple[str, ...]:
        """Estimated probabilities give no bound on a client's weight, which central noise needs."""
        is_estimated = self.normalise == "inverse_probability" and self.probabilities == "estimated"
        return ("dp_sgd", "local") if is_estimated else ("dp_sgd", "local", "central")

    @property
    def sampled_sums(self) -> tuple[str, ...]:
        return ("update",) if self.normalise == "inverse_probability" else ()

    def is_unbiased(self) -> bool:
        return self.needs_probabilities()

    def needs_probabilities(self) -> bool:
        return self.normalise == "inverse_probability" and self.probabilities == "known"

    def build_diagnostics(self, state: InverseProbabilities, cohort: Cohort) -> Diagnostics:
        return state.build_diagnostics(cohort)
