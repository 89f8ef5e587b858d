"""FedHyper-G: adapt the server's learning rate by the agreement between successive updates.

Wang et al., "FedHyper: a universal and robust learning rate scheduler for federated learning with hypergradient
descent", ICLR 2024, arXiv 2310.03156. With v_t the rule's update in round t, before scaling, and B = `bound`:

    a <- clip(a + <v_t, v_{t-1}>, 1/B, B),      T(v_t) = a v_t

The factor a starts at 1, and the first update does not change it. The inner product is not normalized, so small updates
barely change a. bound = 1 has no effect. The correction `fedhyper` implements the paper's client-side schedulers.

The server keeps the factor a, and the previous update as a float64 vector. A round without an update changes neither,
so the next inner product uses the most recent update.

Departures from the paper: the result is also multiplied by `server_lr`. The authors' code (ATP-1010/FedHyper, d6a57c5)
clips a to [0.2, 5], which is `bound: 5`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.server_optimizer import Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True)
class FedHyperState:
    """The state of the server optimizer FedHyper-G, which adapts the server's learning rate.

    It holds the current multiplier of the learning rate, and the previous aggregated update (at first zeros).
    """

    rate: float
    last: Vector


@dataclass(frozen=True, kw_only=True)
class FedHyper(UpdateTransform):
    """FedHyper-G: raise the server's learning rate while successive updates agree (Wang et al. 2024).

    >>> transform, server = FedHyper(bound=3.0), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([2.0]), server)
    >>> update.tolist(), transform.apply(state, np.array([0.5]), server)[1].tolist()
    ([2.0], [1.0])
    """

    kind: Literal["fedhyper"] = "fedhyper"
    bound: Annotated[float, Ge(1)] = 3.0
    """The learning rate factor stays between 1/bound and bound; 1 has no effect."""

    def init(self, params: Parameters) -> FedHyperState:
        """Return FedHyper-G's initial state: a learning rate multiplier of 1, and zeros as the previous update."""
        return FedHyperState(1.0, np.zeros(len(params)))

    def apply(self, state: FedHyperState, update: Vector, server: ServerStepInfo) -> tuple[FedHyperState, Vector]:
        """Adapt FedHyper-G's learning rate multiplier, and return the new state and the update times that multiplier.

        The multiplier grows by the inner product of this round's aggregated update and the previous one.
        """
        agreement = np.sum(update * state.last)  # the rounding of @ depends on the number of threads
        rate = float(np.clip(state.rate + agreement, 1 / self.bound, self.bound))
        return FedHyperState(rate, update), rate * update
