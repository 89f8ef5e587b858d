"""AdaBelief: scale the step by how much the updates deviate from their moving average.

Zhuang et al., "AdaBelief optimizer: adapting stepsizes by the belief in observed gradients", NeurIPS 2020, arXiv
2010.07468, Algorithm 2. The rule's update v takes the place of the negative gradient, and k counts the updates:

    m <- beta1 m + (1 - beta1) v,   s <- beta2 s + (1 - beta2) (v - m)^2 + eps
    T(v) = [m / (1 - beta1^k)] / (sqrt(s / (1 - beta2^k)) + eps)

The server keeps k, and m and s as model-sized float64 vectors. A round without an update changes none of them. There
are no departures from the paper.
"""

from __future__ import annotations

from dataclasses import dataclass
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
class AdaBelief(UpdateTransform):
    """AdaBelief: divide the mean update by its standard deviation, with bias correction (Zhuang et al. 2020).

    >>> transform, server = AdaBelief(beta1=0.5, beta2=0.0, eps=1.0), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> transform.apply(transform.init(server.params), np.array([2.0]), server)[1].round(6).tolist()
    [0.828427]
    """

    is_adaptive: ClassVar[bool] = True

    default_lr: ClassVar[float] = 0.01

    kind: Literal["adabelief"] = "adabelief"
    beta1: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The decay rate of the moving average of updates."""
    beta2: Annotated[float, Ge(0), Lt(1)] = 0.999
    """The decay rate of the moving average of squared deviations."""
    eps: Annotated[float, Gt(0)] = 1e-8
    """Added to the second moment in every round, and to its square root."""

    def init(self, params: Parameters) -> MomentsWithStepCount:
        """Return AdaBelief's initial state: both moment estimates are zero."""
        return MomentsWithStepCount(Moments(np.zeros(len(params)), np.zeros(len(params))), 0)

    def apply(
        self, state: MomentsWithStepCount, update: Vector, server: ServerStepInfo
    ) -> tuple[MomentsWithStepCount, Vector]:
        """Take one AdaBelief step on the aggregated update, and return the new state and the rescaled update.

        The result is the bias-corrected first moment divided by the square root of the bias-corrected second moment.
        """
        count = state.count + 1
        first = self.beta1 * state.moments.first + (1 - self.beta1) * update  # m
        # s, from the new m
        second = self.beta2 * state.moments.second + (1 - self.beta2) * (update - first) ** 2 + self.eps
        mean = first / (1 - self.beta1**count)
        square = second / (1 - self.beta2**count)
        return MomentsWithStepCount(Moments(first, second), count), mean / (np.sqrt(square) + self.eps)
