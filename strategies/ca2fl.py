"""CA2FL: buffered asynchronous training that corrects the new updates with every client's cached last update.

Wang et al., "Tackling the data heterogeneity in asynchronous federated learning with cached update calibration", ICLR
2024. With S the buffer, h_i a client's latest update (at first 0) and H the mean of the h_i before this step:

    v = H + (1/|S|) sum_S (delta_i - h_i),   then   h_i <- delta_i on S

A client that is in the buffer twice is treated in the order of its arrivals, and h_i is renewed between them. The
fixed point is the optimum of the mean objective, whatever the clients' speeds.

`mean_over: all` takes H over all N clients, and equals FedVARP without delay. `mean_over: seen` divides by the number
of clients that have delivered before this step, as the AsyncFlower library does. If the learning rate changes, h_i and
H are rescaled to it. `memory: {of: update}` uses them as sent, like the paper and that library.

The server keeps H in float64. With `seen`, it also records which clients have delivered. The workers store one h_i per
client. If the buffer is empty, the model moves by H.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.inverse_probability import check_uniform_weights


@dataclass(frozen=True)
class CA2FLState:
    """CA2FL's server state: the mean of all clients' cached updates.

    With `mean_over: seen`, the state also records which clients have sent an update so far.
    """

    mean: Vector
    seen: npt.NDArray[np.bool_] | None
    population: Population


@dataclass(frozen=True, kw_only=True)
class CA2FL(Rule[CA2FLState]):
    """CA2FL: correct a buffer of asynchronous updates with every client's cached update (Wang et al. 2024).

    >>> rule = CA2FL()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(4, np.int64), np.full(4, 0.25)))
    >>> sums = {"update": np.array([8.0]), "innovation": np.array([8.0])}
    >>> state, update = rule.step(state, Cohort(1, np.array([0, 3])), sums)
    >>> update.tolist(), state.mean.tolist()
    ([4.0], [2.0])
    """

    privacy_kinds = ("dp_sgd", "local")
    asynchronous: ClassVar[bool] = True
    stores_updates: ClassVar[bool] = True

    name: Literal["ca2fl"] = "ca2fl"
    mean_over: Literal["all", "seen"] = "all"
    """Take the mean of the cached updates over all clients, or over those that have delivered so far."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject non-uniform client weights."""
        yield from check_uniform_weights(self.weights, "ca2fl")

    def start(self, params: Parameters, population: Population) -> CA2FLState:
        """Return CA2FL's initial state, in which the mean of the cached updates is zero."""
        seen = np.zeros(population.num_clients, bool) if self.mean_over == "seen" else None
        return CA2FLState(np.zeros(len(params)), seen, population)

    def ask(self, state: CA2FLState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the sum of the differences between each client's new update and its cached update.

        CA2FL needs two versions of this sum. The exact version gives the model update. The other version first rounds
        each new update to the precision of the cache. The server uses that version to keep its mean of the cached
        updates accurate.
        """
        ones = np.ones(len(cohort))
        return {"update": LinearSum(ones, -ones), "innovation": LinearSum(ones, -ones, stored=True)}

    def step(self, state: CA2FLState, cohort: Cohort, sums: Sums) -> tuple[CA2FLState, Vector | None]:
        """Return the mean of all cached updates, plus the mean difference between new and cached updates."""
        count = state.population.num_clients
        cached = state.mean
        seen = state.seen
        if seen is not None:
            cached = cached * (count / max(1, int(seen.sum())))
            seen = seen.copy()
            seen[cohort.clients] = True
        if len(cohort) == 0:
            return state, cached
        after = CA2FLState(state.mean + sums["innovation"] / count, seen, state.population)
        return after, sums["update"] / len(cohort) + cached

    def get_stored_update_mean(self, state: CA2FLState) -> Vector:
        """Return the mean of the cached updates of all clients."""
        return state.mean
