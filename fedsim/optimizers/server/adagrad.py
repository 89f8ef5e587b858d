r"""FedAdagrad: steps divided by the root of the sum of all squares so far.

Reddi et al., "Adaptive federated optimization", ICLR 2021, arXiv 2003.00295, Algorithm 2 (FedAdagrad), with the rule's
update v in the role of Delta_t:

    m <- beta1 m + (1 - beta1) v,   u <- u + v^2,      T(v) = m / (sqrt(u) + tau)

State: m and u, float64, (d,) each. Departures: u starts at 0 (`initial`), where the paper asks for at least tau^2; a
round in which the rule moves nothing is passed over.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core.server_optimizer import Moments, Parameters, Server, Transform, Vector


@dataclass(frozen=True, kw_only=True)
class Adagrad(Transform):
    """FedAdagrad: m <- b1 m + (1-b1) v, u <- u + v^2, update m / (sqrt(u) + tau).

    >>> transform, server = Adagrad(tau=1.0), Server(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([3.0]), server)
    >>> update.tolist(), transform.apply(state, np.array([4.0]), server)[1].round(6).tolist()
    ([0.75], [0.666667])
    """

    kind: Literal["adagrad"] = "adagrad"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.0
    """What is kept of the running mean of updates; the paper's is 0."""
    tau: Annotated[float, Gt(0)] = 1e-3
    """Added to the root; a small one adapts more."""
    initial: Annotated[float, Ge(0)] = 0.0
    """Every entry of the sum of squares before round 1."""

    def init(self, params: Parameters) -> Moments:
        """Start without updates."""
        return Moments(np.zeros(len(params)), np.full(len(params), self.initial))

    def apply(self, state: Moments, update: Vector, server: Server) -> tuple[Moments, Vector]:
        """Divide the mean update by the root of the sum of squares."""
        first = self.beta1 * state.first + (1 - self.beta1) * update  # m
        second = state.second + update**2  # u
        return Moments(first, second), first / (np.sqrt(second) + self.tau)
