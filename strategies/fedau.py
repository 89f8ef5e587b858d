"""FedAU: weight each update by the client's mean participation interval, a running estimate of 1/p_i.

Wang and Ji, "A lightweight method for tackling unknown participation statistics in federated averaging", ICLR 2024,
arXiv 2306.03401, Algorithms 1 and 2, and the authors' public code. The weight w_i is the mean number of rounds between
client i's participations so far, as `participation_intervals` computes it. With S the participants and delta_i their
updates:

    v = (1/N) sum_S w_i delta_i        with w_i from before this round

The sum is divided by N, not by |S| or by the sum of the weights. Client weights are uniform (a_i = 1/N).

`cutoff` is the paper's K. An interval that reaches length K is closed as if the client had participated. This bounds
the variance but adds bias: under Bernoulli(p) participation, E[w] converges to (1 - (1-p)^K)/p. K = 1 is exactly FedAvg
with `normalise: population`. Under full participation, w stays 1.

For each client, the server keeps the weight, the number of closed intervals and the length of the open interval. In an
empty round, the model does not change, and the intervals advance.

There are no departures from the paper. The authors' code skips empty rounds, so its intervals do not advance in them.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.core.contracts import Cohort, Diagnostics, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies import participation_intervals
from fedsim.strategies.inverse_probability import check_uniform_weights
from fedsim.strategies.participation_intervals import IntervalEstimatorState


@dataclass(frozen=True, kw_only=True)
class FedAU(Rule[IntervalEstimatorState]):
    """FedAU: weight each update by the client's mean participation interval (Wang & Ji 2024).

    >>> import numpy as np
    >>> rule = FedAU(cutoff=3)
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> for round, clients in enumerate(([0], [0, 1], [0]), start=1):
    ...     cohort = Cohort(round, np.array(clients))
    ...     state, _ = rule.step(state, cohort, {"update": np.zeros(1)})
    >>> rule.ask(state, Cohort(4, np.array([0, 1])))["update"].fresh.tolist()
    [0.5, 1.0]
    """

    privacy_kinds = ("dp_sgd", "local")
    name: Literal["fedau"] = "fedau"
    cutoff: Annotated[int, Ge(1)] | None = 50
    """The longest interval between participations that is counted (the paper's K); null means no cutoff."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        yield from check_uniform_weights(self.weights, "fedau")

    def start(self, params: Parameters, population: Population) -> IntervalEstimatorState:
        return participation_intervals.create_interval_estimator(population.num_clients)

    def ask(self, state: IntervalEstimatorState, cohort: Cohort) -> dict[str, LinearSum]:
        return {"update": LinearSum(state.weight[cohort.clients] / len(state.weight))}

    def step(
        self, state: IntervalEstimatorState, cohort: Cohort, sums: Sums
    ) -> tuple[IntervalEstimatorState, Vector | None]:
        after = participation_intervals.update_interval_estimator(state, cohort.clients, self.cutoff)
        return after, sums["update"] if len(cohort) else None

    def admit(self, state: IntervalEstimatorState, population: Population) -> IntervalEstimatorState:
        return participation_intervals.resize_interval_estimator(state, population.num_clients)

    def build_diagnostics(self, state: IntervalEstimatorState, cohort: Cohort) -> Diagnostics:
        """Report the w_i, and whose interval the cutoff closed."""
        return participation_intervals.build_diagnostics(state, cohort, self.cutoff)
