"""FedVARP: reduce the variance of partial participation by using stored updates for absent clients.

Jhunjhunwala et al., "FedVARP: tackling the variance due to partial client participation in federated learning", UAI
2022, arXiv 2207.14130, Algorithm 2. The literature uses two forms, and `normalise` selects one:

    participants          v = H + (1/|S|) sum_S (delta_i - h_i),  then H <- H + (1/N) sum_S (delta_i - h_i)
                          the paper's form: H = (1/N) sum_i h_i, with S a uniform sample of fixed size
    inverse_probability   v = sum_S (a_i/p_i)(delta_i - h_i) + H,  H = sum_i a_i h_i;  this is FedStale(beta=1)

Both forms then set h_i <- delta_i on S. They agree if a_i = 1/N and p_i = |S|/N. With unequal p_i, dividing by a random
|S| is biased, so state the form when you report results.

The paper stores delta_i / (lr tau), where tau is the number of local steps. The default, `memory: {of: gradient}`, does
the same apart from tau: if the learning rate changes, h_i and H are rescaled by lr_t / lr_i. With `memory: {of:
update}`, h_i is the update as it was sent.

State: H, float64, O(d). The hosts store the memories h_i (N x d). Empty round: `on_empty: apply` moves the model by H.
`skip` changes neither the model nor H.

Departures from the paper: the cohort size can vary. Clients can take different numbers of steps, and their updates are
not divided by these numbers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.config.spelling import accept_aliases
from fedsim.core.contracts import Asked, Cohort, Diagnostics, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.fedstale import FedStale, StaleState
from fedsim.strategies.inverse import InverseProbabilities, Probabilities, check_uniform_weights


@accept_aliases
@dataclass(frozen=True, kw_only=True)
class FedVARP(Rule):
    """FedVARP: use stored updates in place of absent clients to reduce variance (Jhunjhunwala et al. 2022).

    >>> rule = FedVARP()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(4, np.int64), np.full(4, 0.25)))
    >>> state = replace(state, mean=np.array([1.0]))
    >>> after, update = rule.step(state, Cohort(1, np.array([0, 3])), {"update": np.full(1, 8.0),
    ...                                                               "innovation": np.full(1, 8.0)})
    >>> update.tolist(), after.mean.tolist()
    ([5.0], [3.0])
    """

    remembers: ClassVar[bool] = True
    forms: ClassVar[tuple[str, ...]] = ("normalise",)

    name: Literal["fedvarp"] = "fedvarp"
    normalise: Literal["participants", "inverse_probability"] = "participants"
    """Divide by the number of participants as in the paper, or scale by 1/p_i, which is unbiased."""
    probabilities: Probabilities = "known"
    """The source of p_i for `normalise: inverse_probability`."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by H or skip the round."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Reject non-uniform client weights in the paper's form."""
        if self.normalise == "participants":
            yield from check_uniform_weights(self.weights, "fedvarp with normalise: participants")

    @property
    def _unbiased(self) -> FedStale | None:
        if self.normalise == "participants":
            return None
        return FedStale(beta=1.0, probabilities=self.probabilities, on_empty=self.on_empty)

    def unbiased(self) -> bool:
        """Return True for `inverse_probability` with known p_i, if empty rounds also move the model."""
        return self._unbiased is not None and self._unbiased.unbiased()

    def needs_probabilities(self) -> bool:
        """Return True for `inverse_probability` with known p_i."""
        return self._unbiased is not None and self._unbiased.needs_probabilities()

    def start(self, params: Parameters, population: Population) -> StaleState:
        """Start with the mean H of the stored updates at zero."""
        if self._unbiased is not None:
            return self._unbiased.start(params, population)
        return StaleState(np.zeros(len(params)), InverseProbabilities(population))

    def ask(self, state: StaleState, cohort: Cohort) -> Mapping[str, Asked]:
        """Request the sum of fresh minus stored updates twice: exact for the step, and rounded for the mean."""
        if self._unbiased is not None:
            return self._unbiased.ask(state, cohort)
        ones = np.ones(len(cohort))
        return {"update": LinearSum(ones, -ones), "innovation": LinearSum(ones, -ones, stored=True)}

    def step(self, state: StaleState, cohort: Cohort, sums: Sums) -> tuple[StaleState, Vector | None]:
        """Compute the update from the participants' mean correction, then update the mean H of the stored updates."""
        if self._unbiased is not None:
            return self._unbiased.step(state, cohort, sums)
        if len(cohort) == 0:
            return state, state.mean if self.on_empty == "apply" else None  # avoids dividing by |S| = 0
        # Divide by N, not |S|, because H is the mean of all memories.
        mean = state.mean + sums["innovation"] / state.inverse.population.num_clients
        return replace(state, mean=mean), sums["update"] / len(cohort) + state.mean

    def memory_mean(self, state: StaleState) -> Vector:
        """Return the weighted mean H of the stored updates."""
        return state.mean

    def diagnostics(self, state: StaleState, cohort: Cohort) -> Diagnostics:
        """Report the estimate of 1/p_i, if there is one."""
        return state.inverse.diagnostics(cohort)
