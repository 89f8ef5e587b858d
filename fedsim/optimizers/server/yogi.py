"""FedYogi: like FedAdam, but the second moment changes by at most (1 - beta2) v^2 per round.

Reddi et al., "Adaptive federated optimization", ICLR 2021, arXiv 2003.00295, Algorithm 2 (FedYogi), based on Zaheer et
al., "Adaptive methods for nonconvex optimization", NeurIPS 2018. The rule's update v is the paper's Delta_t:

    m <- beta1 m + (1 - beta1) v,   u <- u - (1 - beta2) v^2 sign(u - v^2),      T(v) = m / (sqrt(u) + tau)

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
class Yogi(UpdateTransform):
    """FedYogi: like FedAdam, but with an additive update of the second moment (Reddi et al. 2021).

    >>> transform, server = Yogi(beta1=0.0, beta2=0.0, tau=1.0), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([3.0]), server)
    >>> update.tolist(), transform.apply(state, np.array([1.0]), server)[0].second.tolist()
    ([0.75], [8.0])
    """

    is_adaptive: ClassVar[bool] = True

    default_lr: ClassVar[float] = 0.01

    kind: Literal["yogi"] = "yogi"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The decay rate of the moving average of updates."""
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.99
    """The closer this is to 1, the more slowly the second moment changes."""
    tau: Annotated[float, Gt(0)] = 1e-3
    """Added to the square root of the second moment. A smaller value makes the optimizer more adaptive."""
    initial: Annotated[float, Ge(0)] = 0.0
    """The initial value of every entry of the second moment."""

    def init(self, params: Parameters) -> Moments:
        """Return FedYogi's initial state: the first moment is zero, and the second is set to the option `initial`."""
        return Moments(np.zeros(len(params)), np.full(len(params), self.initial))

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo) -> tuple[Moments, Vector]:
        """Take one FedYogi step on the aggregated update, and return the new state and the rescaled update.

        The rescaled update is Yogi's first moment estimate divided by the square root of the second moment estimate.
        """
        first = self.beta1 * state.first + (1 - self.beta1) * update  # m
        square = update**2
        second = state.second - (1 - self.beta2) * square * np.sign(state.second - square)  # u
        return Moments(first, second), first / (np.sqrt(second) + self.tau)
