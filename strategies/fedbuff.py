"""FedBuff: average a buffer of updates, and discount the stale ones.

Nguyen et al., "Federated learning with buffered asynchronous aggregation", AISTATS 2022, arXiv 2106.06639. With S the
buffer, tau_i the staleness of the update delta_i, and w the weight function `staleness`, the server's update is:

    v = (1/|S|) sum_S w(tau_i) delta_i

With `weights: examples`, v = (sum_S a_i w(tau_i) delta_i) / (sum_S a_i). Without delay this is FedAvg, so
the rule needs `server: {kind: buffered}`.

The rule is biased toward fast clients: with small steps it minimizes sum_i r_i mean(w(tau_i)) f_i, where r_i is how
often client i arrives. Discounting makes this bias larger, because slow clients are both rare and late.

The server keeps no state. If the buffer is empty, the model does not change.

Libraries implement different rules under this name. This one divides by the number of updates, not by the sum of the
weights w, and a fresh update has the weight 1. It leaves out the paper's secure aggregation and differential privacy.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.staleness import AnyStalenessWeight
from fedsim.strategies.staleness.polynomial import Polynomial


@dataclass(frozen=True, kw_only=True)
class FedBuff(Rule[Population]):
    """FedBuff: average a buffer of asynchronous updates, and discount the stale ones (Nguyen et al. 2022).

    >>> import numpy as np
    >>> rule, buffer = FedBuff(), Cohort(4, np.array([0, 1]), delays=np.array([0, 3]))
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    >>> rule.ask(state, buffer)["update"].fresh.tolist()
    [0.5, 0.25]
    """

    privacy_kinds = ("dp_sgd", "local")
    asynchronous: ClassVar[bool] = True

    name: Literal["fedbuff"] = "fedbuff"
    staleness: AnyStalenessWeight = field(default_factory=Polynomial)
    """The weight w(tau) of an update with staleness tau. The default is (1 + tau)^-0.5."""

    def start(self, params: Parameters, population: Population) -> Population:
        """Return FedBuff's server state, which is just the `Population` with the clients' aggregation weights."""
        return population

    def ask(self, state: Population, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the sum of the updates, each weighted by its client's weight and its staleness weight."""
        return {"update": LinearSum(state.weights[cohort.clients] * self.staleness.compute(cohort.staleness))}

    def step(self, state: Population, cohort: Cohort, sums: Sums) -> tuple[Population, Vector | None]:
        """Divide the weighted sum of the updates by the total weight of the clients in the buffer."""
        return state, sums["update"] / state.weights[cohort.clients].sum() if len(cohort) else None
