"""FedStaleAsync: combine a buffer of updates with all stored updates, each discounted by its age.

The rule follows its authors' code, AsyncFlower (github.com/anon8281714-boop/FedStaleAsync, commit 70890fc). With S the
buffer, delta_i an arriving update and h_i a client's stored update:

    v = sum_i a_i b_i h_i + sum_S (a_i / p_i) (w(tau_i) delta_i - c_i h_i),   then   h_i <- delta_i on S

    w      `staleness`, the weight of an arriving update
    b_i    `memory_staleness` of the age of h_i, which is counted from the version that h_i was trained from
    c_i    the mean of b_i over the steps since h_i was stored, including this one
    p_i    the probability that client i is in a buffer; an estimate includes this step
    a_i    the objective weights, scaled to sum to 1 over the clients seen so far

`probabilities: estimated` takes 1/p_i as the mean number of steps between a client's arrivals, and counts an interval
as at most `cutoff`. `uniform` takes p_i = |S| / (the number of clients seen), and at least 0.001.

The server keeps six numbers per client. The workers store one h_i per client, and read all of them in every step. If
the buffer is empty, the model does not change.

The defaults of `weights` and `cutoff` are the authors'. Their code has no default for w, b and the estimator of p_i; it
uses the weight 1 if none is given.

Departures from the authors' code: a client can be in one buffer twice, and h_i is then renewed between its arrivals.
The options for groups of clients and the first round with all clients are left out. If the learning rate changes, h_i
is rescaled to it; `memory: {of: update}` uses it as sent, like their code.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core import ScenarioError
from fedsim.core.contracts import Cohort, Ids, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.inverse_probability import Probability
from fedsim.strategies.staleness import AnyStalenessWeight, StalenessWeight
from fedsim.strategies.staleness.constant import Constant
from fedsim.strategies.staleness.hinge import Hinge

LOWEST_UNIFORM_PROBABILITY = 0.001


@dataclass(frozen=True)
class ArrivalHistory:
    """FedStaleAsync's record of when each client's updates arrived. Each array has one entry per client.

    Attributes
    ----------
    buffers : the number of server steps in which an update of the client was aggregated.
    last_step : the last of these steps; 0 if there is none.
    interval : the mean number of server steps between two arrivals. Long intervals are capped.
    version : the version of the global model from which the client's stored update was trained.
    weight_sum : the sum of the weights that the client's stored update has received so far. The weight changes as the
        update gets older.
    weight_count : the number of weights in this sum.
    """

    buffers: Ids
    last_step: Ids
    interval: Vector
    version: Ids
    weight_sum: Vector
    weight_count: Ids
    population: Population


@dataclass(frozen=True, kw_only=True)
class FedStaleAsync(Rule[ArrivalHistory]):
    """FedStaleAsync: combine a buffer of asynchronous updates with all stored updates, each discounted by its age.

    >>> rule = FedStaleAsync()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    >>> rule.ask(state, Cohort(3, np.array([1])))["arrived"].fresh.tolist()  # first seen after 3 steps: p_1 = 1/3
    [1.5]
    """

    privacy_kinds = ("dp_sgd", "local")
    asynchronous: ClassVar[bool] = True
    stores_updates: ClassVar[bool] = True

    name: Literal["fedstale_async"] = "fedstale_async"
    weights: Literal["uniform", "examples"] = "examples"
    """Client weights a_i in the objective: `uniform` is 1/N, and `examples` is proportional to the dataset size."""
    staleness: AnyStalenessWeight = field(default_factory=Constant)
    """The weight w(tau) of an arriving update. The default is 1."""
    memory_staleness: AnyStalenessWeight = field(default_factory=Constant)
    """The weight b of a stored update, as a function of its age. The default is 1."""
    relative_threshold: bool = False
    """Divide the threshold b of a `hinge` by each client's p_i, so that it counts the client's usual intervals."""
    probabilities: Literal["estimated", "uniform"] | Probability | tuple[Probability, ...] = "estimated"
    """The p_i: estimated per client, estimated as equal for all, one number for all, or a list of N numbers."""
    cutoff: Annotated[int, Ge(1)] = 10
    """The longest interval between arrivals, in server steps, that `probabilities: estimated` counts."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject the option `relative_threshold` if there is no staleness threshold to which it could apply.

        Only the staleness weighting function `hinge` has a threshold, above which it discounts an update.
        """
        if self.relative_threshold and not any(
            type(weight) is Hinge for weight in (self.staleness, self.memory_staleness)
        ):
            yield (
                "relative_threshold",
                "only applies to a hinge-shaped staleness weight; set `kind: hinge` in staleness or memory_staleness",
            )

    def start(self, params: Parameters, population: Population) -> ArrivalHistory:
        """Return the initial state, in which no client's update has arrived yet."""
        count = population.num_clients
        if isinstance(self.probabilities, tuple) and len(self.probabilities) != count:
            text = f"has {len(self.probabilities)} entries for {count} clients; list one probability per client"
            raise ScenarioError(f"strategy.probabilities: {text}")
        integers = np.zeros(count, np.int64)
        numbers = np.zeros(count)
        return ArrivalHistory(integers, integers, numbers, integers, numbers, integers, population)

    def ask(self, state: ArrivalHistory, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the arriving updates, and that of the absent clients' stored updates."""
        clients = cohort.clients
        a = state.population.weights
        p = self._estimate_probabilities(self._record_update_arrivals(state, cohort), cohort)
        b = self._compute_stored_update_weights(state, cohort, p)
        stored = b[clients]
        c = (state.weight_sum[clients] + b[clients]) / (state.weight_count[clients] + 1)
        # For a client's later arrival in this buffer, h_i is its previous arrival, which the first sum does not cover.
        again = np.flatnonzero(clients[1:] == clients[:-1]) + 1
        stored[again] = 0.0
        c[again] = self._compute_staleness_weights(
            self.memory_staleness, cohort.staleness[again - 1], p[clients[again]]
        )
        w = self._compute_staleness_weights(self.staleness, cohort.staleness, p[clients])
        scaled = a[clients] / p[clients]
        return {
            "arrived": LinearSum(scaled * w, a[clients] * stored - scaled * c),
            "absent": LinearSum(np.zeros(len(a)), a * b, over="all memories"),
        }

    def step(self, state: ArrivalHistory, cohort: Cohort, sums: Sums) -> tuple[ArrivalHistory, Vector | None]:
        """Compute the model update from the buffer's new updates and the absent clients' stored updates.

        Their weighted sum is divided by the total weight of the clients seen so far. The next state records the
        arrivals.
        """
        if len(cohort) == 0:
            return state, None
        after = self._record_update_arrivals(state, cohort)
        weight_sum = state.weight_sum + self._compute_stored_update_weights(
            state, cohort, self._estimate_probabilities(after, cohort)
        )
        weight_count = state.weight_count + 1
        version = state.version.copy()
        weight_sum[cohort.clients] = 0.0
        weight_count[cohort.clients] = 0
        last = np.append(cohort.clients[1:] != cohort.clients[:-1], True)
        version[cohort.clients[last]] = cohort.round - 1 - cohort.staleness[last]
        seen = state.population.weights[after.buffers > 0].sum()
        after = replace(after, version=version, weight_sum=weight_sum, weight_count=weight_count)
        return after, (sums["arrived"] + sums["absent"]) / seen

    def _record_update_arrivals(self, state: ArrivalHistory, cohort: Cohort) -> ArrivalHistory:
        """Record which clients' updates reached the asynchronous server in this step.

        Each client's number of arrivals and mean time between arrivals are used to estimate its participation
        probability.
        """
        clients = np.unique(cohort.clients)
        buffers = state.buffers.copy()
        last_step = state.last_step.copy()
        interval = state.interval.copy()
        newest = np.minimum(cohort.round - last_step[clients], self.cutoff)
        interval[clients] = (buffers[clients] * interval[clients] + newest) / (buffers[clients] + 1)
        buffers[clients] += 1
        last_step[clients] = cohort.round
        return replace(state, buffers=buffers, last_step=last_step, interval=interval)

    def _estimate_probabilities(self, counted: ArrivalHistory, cohort: Cohort) -> Vector:
        """Estimate each client's probability (N,) of having an update in the buffer of an asynchronous server step."""
        seen = counted.buffers > 0
        if self.probabilities == "estimated":
            return 1.0 / np.where(seen, counted.interval, self.cutoff)
        if self.probabilities == "uniform":
            share = len(np.unique(cohort.clients)) / max(1, int(seen.sum()))
            return np.full(len(seen), max(share, LOWEST_UNIFORM_PROBABILITY))
        return np.broadcast_to(np.asarray(self.probabilities, np.float64), seen.shape)

    def _compute_stored_update_weights(self, state: ArrivalHistory, cohort: Cohort, p: Vector) -> Vector:
        """Return the weight (N,) of each client's stored update, given its age; 0 if there is no stored update."""
        stored = np.flatnonzero(state.buffers)
        b = np.zeros(len(p))
        b[stored] = self._compute_staleness_weights(
            self.memory_staleness, cohort.round - 1 - state.version[stored], p[stored]
        )
        return b

    def _compute_staleness_weights(self, weight: StalenessWeight, staleness: Ids, p: Vector) -> Vector:
        if self.relative_threshold and type(weight) is Hinge:
            return weight.compute(staleness, 1.0 / p)
        return weight.compute(staleness)
