"""FedAdagrad: divide the update by the square root of the sum of all squared updates so far.

Reddi et al., "Adaptive federated optimization", ICLR 2021, arXiv 2003.00295, Algorithm 2 (FedAdagrad). The rule's
update v is the paper's Delta_t:

    m <- beta1 m + (1 - beta1) v,   u <- u + v^2,      T(v) = m / (sqrt(u) + tau)

The server keeps m and u as model-sized float64 vectors. A round without an update changes neither.

Departure from the paper: u starts at `initial`, which is 0 by default, while the paper requires at least tau^2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core.server_optimizer import Moments, Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True, kw_only=True)
class Adagrad(UpdateTransform):
    """FedAdagrad: divide the update by the square root of the sum of all squared updates (Reddi et al. 2021).

    >>> transform, server = Adagrad(tau=1.0), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([3.0]), server)
    >>> update.tolist(), transform.apply(state, np.array([4.0]), server)[1].round(6).tolist()
    ([0.75], [0.666667])
    """

    is_adaptive: ClassVar[bool] = True

    default_lr: ClassVar[float] = 0.1

    kind: Literal["adagrad"] = "adagrad"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.0
    """The decay rate of the moving average of updates; the paper uses 0."""
    tau: Annotated[float, Gt(0)] = 1e-3
    """Added to the square root of the sum of squares. A smaller value makes the optimizer more adaptive."""
    initial: Annotated[float, Ge(0)] = 0.0
    """The initial value of every entry of the sum of squares."""

    def init(self, params: Parameters) -> Moments:
        """Return FedAdagrad's initial state: the momentum is zero, and the sum of squared updates is `initial`."""
        return Moments(np.zeros(len(params)), np.full(len(params), self.initial))

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo) -> tuple[Moments, Vector]:
        """Take one FedAdagrad step on the aggregated update, and return the new state and the rescaled update.

        The result is the momentum divided by the square root of the sum of all squared updates so far.
        """
        first = self.beta1 * state.first + (1 - self.beta1) * update  # m
        second = state.second + update**2  # u
        return Moments(first, second), first / (np.sqrt(second) + self.tau)
