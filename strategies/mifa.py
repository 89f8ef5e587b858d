"""MIFA: average every client's most recent update, regardless of its age.

Gu et al., "Fast federated learning in the presence of arbitrary device unavailability", NeurIPS 2021, arXiv 2106.04159,
Algorithm 1. Let S be the participants, delta_i their new updates, h_i the stored update of client i, and a_i its
weight. The server's update v is:

    first, on S:  H <- H + sum_S a_i (delta_i - h_i),  h_i <- delta_i;   then   v = H = sum_i a_i h_i

The update of a single round is biased, and the rule needs no participation probabilities. `init: zero` starts with all
h_i = 0. `init: wait` keeps the model fixed until every client has participated once, which the paper assumes.

The paper stores delta_i / lr, and so does the default, `memory: {of: gradient}`: if the learning rate changes, h_i and
H are rescaled by lr_t / lr_i. They are not divided by the number of local steps. With `memory: {of: update}`, h_i is
the update as it was sent.

The server keeps H in float64, and records which clients have participated. The workers store one h_i per client. In an
empty round, `on_empty: apply` moves the model by H, and `skip` leaves it unchanged.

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
    """MIFA's server state: the weighted mean of all stored updates, and which clients have participated so far."""

    mean: Vector
    seen: npt.NDArray[np.bool_]
    population: Population


@dataclass(frozen=True, kw_only=True)
class MIFA(Rule[MifaState]):
    """MIFA: average every client's most recent update, regardless of its age (Gu et al. 2021).

    >>> rule = MIFA()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> state, update = rule.step(state, Cohort(1, np.array([0])), {"innovation": np.array([3.0])})
    >>> update.tolist(), rule.step(state, Cohort(2, np.array([], int)), {"innovation": np.zeros(1)})[1].tolist()
    ([3.0], [3.0])
    """

    privacy_kinds = ("dp_sgd", "local")
    stores_updates: ClassVar[bool] = True

    name: Literal["mifa"] = "mifa"
    init: Literal["zero", "wait"] = "zero"
    """Start with all stored updates at zero, or keep the model fixed until every client has participated."""
    on_empty: Literal["apply", "skip"] = "apply"
    """In a round without participants, move the model by the mean of the stored updates, or skip the round."""

    def start(self, params: Parameters, population: Population) -> MifaState:
        return MifaState(np.zeros(len(params)), np.zeros(population.num_clients, bool), population)

    def ask(self, state: MifaState, cohort: Cohort) -> dict[str, LinearSum]:
        a = state.population.weights[cohort.clients]
        # sum_S a_i (delta_i - h_i), with delta_i rounded as it is stored
        return {"innovation": LinearSum(a, -a, stored=True)}

    def step(self, state: MifaState, cohort: Cohort, sums: Sums) -> tuple[MifaState, Vector | None]:
        mean = state.mean + sums["innovation"]
        seen = state.seen.copy()
        seen[cohort.clients] = True
        skips = len(cohort) == 0 and self.on_empty == "skip"
        waits = self.init == "wait" and not seen.all()
        return MifaState(mean, seen, state.population), None if skips or waits else mean

    def get_stored_update_mean(self, state: MifaState) -> Vector:
        return state.mean
