"""FedAvgM: heavy-ball momentum on the server.

Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual classification", 2019,
arXiv 1909.06335. With v the rule's update:

    m <- momentum m + v,      T(v) = m

The server keeps the momentum m as a model-sized float64 vector. A round without an update changes neither m nor the
model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Lt

from fedsim.core.server_optimizer import Moments, Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True, kw_only=True)
class Momentum(UpdateTransform):
    """FedAvgM: apply heavy-ball momentum to the aggregated update (Hsu et al. 2019).

    >>> transform, server = Momentum(momentum=0.5), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([4.0]), server)
    >>> transform.apply(state, np.array([0.0]), server)[1].tolist()
    [2.0]
    """

    kind: Literal["momentum"] = "momentum"
    momentum: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The momentum coefficient."""

    def init(self, params: Parameters | int) -> Moments:
        """Return FedAvgM's initial state, a momentum buffer of zeros, given the parameter vector or its length."""
        size = len(params) if isinstance(params, np.ndarray) else params
        return Moments(np.zeros(size), np.zeros(0))

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo | None = None) -> tuple[Moments, Vector]:
        """Take one step of server momentum (FedAvgM) on the aggregated client update.

        The momentum buffer is decayed, and the update is added to it. The buffer is returned as the new update.
        """
        first = self.momentum * state.first + update
        return Moments(first, state.second), first
