"""MIFA: average every client's most recent update, regardless of its age.

Gu et al., "Fast federated learning in the presence of arbitrary device unavailability", NeurIPS 2021, arXiv 2106.04159,
Algorithm 1:

    first, on S:  H <- H + sum_S a_i (delta_i - h_i),  h_i <- delta_i;   then   v = H = sum_i a_i h_i

The update is biased given S, and the rule needs no p_i. `init: zero` starts from zero memories. `init: wait` keeps the
model fixed until every client has participated once, which the paper assumes.

The paper stores delta_i / lr, and so does the default, `memory: {of: gradient}`: if the learning rate changes, h_i and
H are rescaled by lr_t / lr_i. They are not divided by the number of local steps. With `memory: {of: update}`, h_i is
the update as it was sent.

State: H, float64, O(d), and which clients have participated, O(N). The hosts store the memories h_i (N x d). Empty
round: `on_empty: apply` moves the model by H, and `skip` leaves it unchanged.

Departures from the paper: the a_i can be proportional to the number of examples, and clients can take different numbers
of steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector


@dataclass(frozen=True)
class MifaState:
    """MIFA's server state: the weighted mean H (d,) of the stored updates, and which clients have participated (N,)."""

    mean: Vector
    seen: npt.NDArray[np.bool_]
    population: Population


@dataclass(frozen=True, kw_only=True)
class MIFA(Rule):
    """MIFA: average every client's most recent update, regardless of its age (Gu et al. 2021).

    >>> rule = MIFA()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> state, update = rule.step(state, Cohort(1, np.array([0])), {"innovation": np.array([3.0])})
    >>> update.tolist(), rule.step(state, Cohort(2, np.array([], int)), {"innovation": np.zeros(1)})[1].tolist()
    ([3.0], [3.0])
    """

    remembers: ClassVar[bool] = True

    name: Literal["mifa"] = "mifa"
    init: Literal["zero", "wait"] = "zero"
    """Start from zero memories, or keep the model fixed until every client has participated."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by H or skip the round."""

    def start(self, params: Parameters, population: Population) -> MifaState:
        """Start with the mean H of the stored updates at zero."""
        return MifaState(np.zeros(len(params)), np.zeros(population.num_clients, bool), population)

    def _should_update(self, seen: npt.NDArray[np.bool_], cohort: Cohort) -> bool:
        if len(cohort) == 0 and self.on_empty == "skip":
            return False
        return self.init == "zero" or bool(seen.all())

    def _mark_seen(self, state: MifaState, cohort: Cohort) -> npt.NDArray[np.bool_]:
        seen = state.seen.copy()
        seen[cohort.clients] = True
        return seen

    def ask(self, state: MifaState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the change of the mean H: the weighted sum of the participants' fresh minus stored updates."""
        weights = state.population.weights[cohort.clients]
        # H must sum the memories as they are stored, after rounding.
        return {"innovation": LinearSum(weights, -weights, stored=True)}

    def step(self, state: MifaState, cohort: Cohort, sums: Sums) -> tuple[MifaState, Vector | None]:
        """Update the mean H of the stored updates, and return the new mean as the model update."""
        mean = state.mean + sums["innovation"]
        seen = self._mark_seen(state, cohort)
        return MifaState(mean, seen, state.population), mean if self._should_update(seen, cohort) else None

    def memory_mean(self, state: MifaState) -> Vector:
        """Return the weighted mean H of the stored updates."""
        return state.mean
