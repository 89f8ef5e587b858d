"""APFL: a mixture of a personal model and the global model.

Deng et al., "Adaptive personalized federated learning", arXiv 2003.13461. With w the client's copy of the global model
and y = alpha v_i + (1 - alpha) w, all taken before the step and on the same batch:

    every local step   w <- w - lr g_i(w)
                       v_i <- v_i - lr alpha g_i(y)
    if adaptive        alpha <- alpha - lr <v_i - w, g_i(y)>, kept in [0, 1]

The client sends the change of w, so the global model is that of a run without APFL, and bitwise so if both have
`client.kernel: torch`. The client is evaluated with y, where w is the server's current model. v_i and alpha take plain
gradient steps with any optimizer.

State: v_i, a whole model, and each client's alpha. y has its own buffers, such as batch statistics. The paper does not
cover them; they are updated by a pass over the round's batches after training.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.client_hooks import LocalStep, Rows
from fedsim.core.contracts import Parameters
from fedsim.core.local_training import Counts, LocalTrainingConfig
from fedsim.core.personalization import PersonalLane, PersonalMethod


@dataclass(frozen=True, kw_only=True)
class Apfl(PersonalMethod):
    """APFL: each client uses a mixture of its own model and the global model (Deng et al. 2020)."""

    paper_name: ClassVar[str] = "APFL"
    _acts_on_each_step = True

    method: Literal["apfl"] = "apfl"
    alpha: Annotated[float, Ge(0), Le(1)] = 0.5
    """The weight of the personal model in the mixture."""
    adaptive: bool = False
    """Let each client learn its own alpha, starting from `alpha`."""

    def start(self, params: Parameters) -> Mapping[str, Parameters]:
        """Initialize the client's personal model to the run's initial model."""
        return {"v": params, "alpha": np.array([self.alpha], np.float32)}

    def train(self, lane: PersonalLane) -> None:
        """Run APFL's local training: train the global model, the personal model and their mixing weight alpha.

        The personal model and alpha are updated before each ordinary step on the global model.
        """

        def update_personal(step: LocalStep) -> None:
            w = step.params
            v = lane.state["v"][step.rows]
            alpha = lane.state["alpha"][step.rows]
            gradient = step.gradient(alpha * v + (1 - alpha) * w)
            lane.state["v"][step.rows] = v - step.lr * alpha * gradient
            if self.adaptive:
                slope = np.einsum("ij,ij->i", v - w, gradient, dtype=np.float64)[:, None]
                lane.state["alpha"][step.rows] = np.minimum(np.maximum(alpha - step.lr * slope, 0.0), 1.0)

        lane.train(on_step=update_personal)
        lane.update_buffers(self.get_evaluation_params(lane.params, lane.state))

    def get_evaluation_params(self, params: Rows, state: Mapping[str, Rows]) -> Rows:
        """Return the parameters with which APFL evaluates each client: a mixture of its personal and the global model.

        The personal model has the mixing weight alpha, and the global model has 1 - alpha.
        """
        mixture: Rows = state["alpha"] * state["v"] + (1 - state["alpha"]) * params
        return mixture

    def count_gradients(self, work: LocalTrainingConfig, counts: Counts) -> Counts:
        """Return how many gradients each client computes per round under APFL.

        Each local step needs two: one for the global model and one for the personal model.
        """
        return 2 * work.count_steps(counts)
