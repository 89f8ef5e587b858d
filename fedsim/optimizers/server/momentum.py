"""FedAvgM: heavy-ball or Nesterov momentum on the server.

Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual classification", 2019,
arXiv 1909.06335. With v the rule's update:

    m <- momentum m + v,      T(v) = m,   or with `nesterov`   T(v) = v + momentum m

These are the steps of `torch.optim.SGD`. The server keeps m as a model-sized float64 vector. A round without an update
changes neither m nor the model.

Departure from the paper: the default is the heavy ball, while the paper's experiments use Nesterov's form, as their
reproduction in Flower's baselines does. Set `nesterov: true` for that form.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Lt

from fedsim.core.server_optimizer import Moments, Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True, kw_only=True)
class Momentum(UpdateTransform):
    """FedAvgM: apply momentum to the aggregated update (Hsu et al. 2019).

    >>> transform, server = Momentum(momentum=0.5), ServerStepInfo(1, np.zeros(1, np.float32))
    >>> state, update = transform.apply(transform.init(server.params), np.array([4.0]), server)
    >>> transform.apply(state, np.array([0.0]), server)[1].tolist()
    [2.0]
    """

    kind: Literal["momentum"] = "momentum"
    momentum: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The momentum coefficient."""
    nesterov: bool = False
    """Use Nesterov's momentum instead of the heavy ball."""

    def init(self, params: Parameters) -> Moments:
        return Moments(np.zeros(len(params)), np.zeros(0))

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo | None = None) -> tuple[Moments, Vector]:
        first = self.momentum * state.first + update
        step = update + self.momentum * first if self.nesterov else first
        return Moments(first, state.second), step
