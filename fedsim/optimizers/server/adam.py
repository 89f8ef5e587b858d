"""FedAdam: divide the mean update by the square root of a moving average of squared updates.

Reddi et al., "Adaptive federated optimization", ICLR 2021, arXiv 2003.00295, Algorithm 2 (FedAdam). The rule's update v
is the paper's Delta_t:

    m <- beta1 m + (1 - beta1) v,   u <- beta2 u + (1 - beta2) v^2,      T(v) = m / (sqrt(u) + tau)

The server keeps m and u as model-sized float64 vectors. A round without an update changes neither.

Departure from the paper: u starts at `initial`, which is 0 by default, while the paper requires at least tau^2.

As in the paper's algorithm, there is no bias correction. Flower's FedAdam (version 1.41) multiplies the learning rate
in round t by sqrt(1 - beta2^(t+1)) / (1 - beta1^(t+1)), so its results differ. To run it, use `{name: stock, flower:
FedAdam}`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core.server_optimizer import Moments, Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True, kw_only=True)
class Adam(UpdateTransform):
    """FedAdam: apply Adam without bias correction to the aggregated update (Reddi et al. 2021).

    >>> transform, server = Adam(beta1=0.0, beta2=0.0, tau=1.0), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> transform.apply(transform.init(server.params), np.array([3.0]), server)[1].tolist()
    [0.75]
    """

    is_adaptive: ClassVar[bool] = True

    default_lr: ClassVar[float] = 0.01

    kind: Literal["adam"] = "adam"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The decay rate of the moving average of updates."""
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.99
    """The decay rate of the moving average of squared updates."""
    tau: Annotated[float, Gt(0)] = 1e-3
    """Added to the square root of the second moment. A smaller value makes the optimizer more adaptive."""
    initial: Annotated[float, Ge(0)] = 0.0
    """The initial value of every entry of the second moment."""

    def init(self, params: Parameters) -> Moments:
        return Moments(np.zeros(len(params)), np.full(len(params), self.initial))

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo | None = None) -> tuple[Moments, Vector]:
        """Take one FedAdam step on the aggregated update, and return the new state and the rescaled update.

        The rescaled update is Adam's first moment estimate divided by the square root of the second moment estimate.
        """
        first = self.beta1 * state.first + (1 - self.beta1) * update  # m
        second = self.beta2 * state.second + (1 - self.beta2) * update**2  # u
        return Moments(first, second), first / (np.sqrt(second) + self.tau)
