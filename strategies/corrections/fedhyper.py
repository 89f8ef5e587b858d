r"""FedHyper at the clients: the rate that they start a round with (SL), and the rate of each of their steps (CL).

Wang et al., "FedHyper: a universal and robust learning rate scheduler for federated learning with hypergradient
descent", ICLR 2024, arXiv 2310.03156. With v_t the rule's update of round t and B = `bound`, in round t every client's
learning rate is b_t times that of `client`, where

    b_t = clip(b_{t-1} + <v_{t-1}, v_{t-2}>, 1/B, B),      b_1 = b_2 = 1

That is SL. Under CL a client's step k in round t, whose gradient is g_k, is s_k times as long as `client` says,

    s_k = clip(s_{k-1} + <g_k, g_{k-1}> (1 - e sign <g_k, v_{t-1}>), 1/B, B),      v_0 = 0

with e = `epsilon`, and s_1 = b_t under SL too, else 1. A gradient is subtracted and an update is added, so that the two
agree where their product is negative; steps grow most then.

The recurrences were reconstructed and are held to numeric tests; they were not read off the paper's equations. Inner
products are not normalised. b is a factor, so that `client.schedule` goes on beside it. The paper's FedHyper-G, a
rate of the server, is `server_optimizer: {kind: fedhyper}`; all may stand together, v is the update before it.

State: b and v_{t-1}, float64, (d,). Clients keep nothing; one number goes down under SL, and v_{t-1} under CL unless
e = 0. Empty cohort, or an update that moves nothing: b stays, and the next inner product is with the last update there
was.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.client_hooks import Before, Given, Order, Pace
from fedsim.core.config.plain import LATER
from fedsim.core.contracts import Cohort, Parameters, Population
from fedsim.core.correction import Correction, Setting
from fedsim.core.sums import Sums, Vector


@dataclass(frozen=True)
class StartingRate:
    """The factor b, and the update (d,) before; zeros before the first, so that b stays 1."""

    rate: float
    last: Vector


@dataclass(frozen=True, kw_only=True)
class FedHyper(Correction):
    """Clients start at a rate that grows while updates agree, and shrinks when they turn (Wang et al. 2024).

    >>> rule, nobody = FedHyper(bound=3.0), Population(np.ones(1, np.int64), np.ones(1))
    >>> state, cohort = rule.start(np.zeros(1, np.float32), nobody), Cohort(1, np.array([0]))
    >>> state, _ = rule.step(state, cohort, {}, np.array([2.0]))
    >>> state, update = rule.step(state, cohort, {}, np.array([0.5]))
    >>> rule.order(state, cohort).rate, update.tolist()
    (2.0, [0.5])
    """

    name: Literal["fedhyper"] = "fedhyper"
    bound: Annotated[float, Ge(1)] = 3.0
    """The factor stays between 1/bound and bound; 1 changes nothing."""
    form: Literal["sl", "cl", "both"] = field(default="sl", metadata=LATER)
    """What follows the agreement: the rate that clients start with, that of each of their steps, or both."""
    epsilon: Annotated[float, Ge(0), Le(1)] | None = field(default=None, metadata=LATER)
    """How much the server's last update has to say about the steps; the default is 0.2, and with 0 it does not go
    down."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield what is given for steps whose rate follows nothing."""
        if self.form == "sl" and self.epsilon is not None:
            yield "epsilon", "is about the rate of each step; write form: cl, or both"

    def problems_in(self, setting: Setting) -> Iterator[tuple[str, str]]:
        """Yield what is wrong with memories that would have to know the factor."""
        if setting.rule.remembers and (setting.memory.of or setting.rule.memory_of) == "gradient":
            text = (
                "memories of gradients follow client.schedule alone, and fedhyper moves the rate beside it; give update"
            )
            yield "memory.of", text

    @property
    def idle(self) -> bool:
        """Whether clients only start at another rate."""
        return self.form == "sl"  # a rate in the order does it; a pace would cost kernels their plain step

    def begin(self, lane: Before) -> Given:
        """Have each step's rate follow the gradients."""
        return Given(pace=Pace(self.bound, self._epsilon, lane.shared.get("last")))

    @property
    def _epsilon(self) -> float:
        return 0.2 if self.epsilon is None else self.epsilon

    def start(self, params: Parameters, population: Population) -> StartingRate:
        """Start at factor 1."""
        return StartingRate(1.0, np.zeros(len(params)))

    def order(self, state: StartingRate, cohort: Cohort) -> Order:
        """Have rates multiplied by b; send v_{t-1} where steps look at it."""
        looked_at = self.form != "sl" and self._epsilon > 0
        return Order({"last": state.last} if looked_at else {}, rate=state.rate)

    def step(
        self, state: StartingRate, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[StartingRate, Vector | None]:
        """Move b by the inner product with the update before; the update stays."""
        if len(cohort) == 0 or update is None:
            return state, update
        if self.form == "cl":
            return StartingRate(state.rate, update), update  # steps look at v_{t-1} alone
        agreement = np.sum(update * state.last)  # not @, whose bits depend on the number of threads
        rate = float(np.clip(state.rate + agreement, 1 / self.bound, self.bound))
        return StartingRate(rate, update), update
