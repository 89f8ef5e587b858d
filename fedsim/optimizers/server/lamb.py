"""LAMB: take Adam's direction, and scale it in each tensor to the norm of that tensor.

You et al., "Large batch optimization for deep learning: training BERT in 76 minutes", ICLR 2020, arXiv 1904.00962,
Algorithm 2 with phi(z) = z. The rule's update v takes the place of the negative gradient, x are the parameters, and k
counts the updates. The last line applies to each tensor separately:

    m <- beta1 m + (1 - beta1) v,   u <- beta2 u + (1 - beta2) v^2
    r = [m / (1 - beta1^k)] / (sqrt(u / (1 - beta2^k)) + eps) - weight_decay x
    T(v) = (||x|| / ||r||) r,      or r if ||x|| or ||r|| is 0

The server keeps k, and m and u as model-sized float64 vectors. A round without an update changes none of them.

The paper does not cover a tensor of zeros, such as an initial bias. Like other implementations, fedsim then uses the
step r.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core.server_optimizer import (
    Moments,
    MomentsWithStepCount,
    Parameters,
    ServerStepInfo,
    UpdateTransform,
    Vector,
)


@dataclass(frozen=True, kw_only=True)
class Lamb(UpdateTransform):
    """LAMB as a server optimizer: rescale each layer's Adam step to the norm of its weights (You et al. 2020).

    >>> transform, server = Lamb(beta1=0.0, beta2=0.0, eps=1.0), ServerStepInfo(1, np.array([3.0, 4.0], np.float32))
    >>> transform.apply(transform.init(server.params), np.array([1.0, 0.0]), server)[1].tolist()
    [5.0, 0.0]
    """

    is_adaptive: ClassVar[bool] = True

    default_lr: ClassVar[float] = 0.02

    kind: Literal["lamb"] = "lamb"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The decay rate of the moving average of updates."""
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.999
    """The decay rate of the moving average of squared updates."""
    eps: Annotated[float, Gt(0)] = 1e-6
    """Added to the square root of the second moment."""
    weight_decay: Annotated[float, Ge(0)] = 0.0
    """The weight decay coefficient, applied to the direction before it is scaled."""

    def init(self, params: Parameters) -> MomentsWithStepCount:
        """Return LAMB's initial state: both moment estimates are zero."""
        return MomentsWithStepCount(Moments(np.zeros(len(params)), np.zeros(len(params))), 0)

    def apply(
        self, state: MomentsWithStepCount, update: Vector, server: ServerStepInfo
    ) -> tuple[MomentsWithStepCount, Vector]:
        """Take one LAMB step on the aggregated update, and return the new state and the rescaled update.

        For each parameter tensor, Adam's update direction is rescaled to the norm of that tensor's weights.
        """
        count = state.count + 1
        first = self.beta1 * state.moments.first + (1 - self.beta1) * update  # m
        second = self.beta2 * state.moments.second + (1 - self.beta2) * update**2  # u
        mean = first / (1 - self.beta1**count)
        square = second / (1 - self.beta2**count)
        x = server.params.astype(np.float64)
        step = mean / (np.sqrt(square) + self.eps) - self.weight_decay * x  # r
        bounds = (0, len(x)) if server.layout is None else server.layout.offsets
        for start, end in pairwise(bounds):
            weight_norm, step_norm = (np.sqrt(np.sum(vector[start:end] ** 2)) for vector in (x, step))
            if weight_norm > 0 and step_norm > 0:
                step[start:end] *= weight_norm / step_norm
        return MomentsWithStepCount(Moments(first, second), count), step
