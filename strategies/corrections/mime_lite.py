"""MimeLite: clients apply the server's momentum in every local step, and keep that momentum fixed.

Karimireddy et al., "Breaking the centralized barrier for cross-device federated learning" (Mime), NeurIPS 2021, arXiv
2008.03606, Algorithm 1, MimeLite with SGD and momentum. Let w be the local model, m the server's momentum and f_i the
loss of client i:

    every local step   w <- w - lr ((1 - beta) gradient + beta m)
    on the server      m <- (1 - beta) (mean over S of the gradient of f_i at x, weighted by a_i) + beta m

The gradient of f_i at the global model x is over all of the client's examples, and includes weight decay. It costs one
extra pass over the examples and a second uploaded vector. fedsim implements the local step with the learning rate (1 -
beta) lr, and adds beta / (1 - beta) m to the gradient. The rule updates the model. The paper's rule is `fedavg` with
`normalise: participants`.

The server keeps the momentum m in float64, and clients store nothing. In an empty round, m does not change.

Departure from the paper: clients receive m rounded to float32.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Lt

from fedsim.core.aggregation_requests import LinearSum, Sums, Vector
from fedsim.core.client_hooks import ClientHookInputs, ClientInstructions, Rows, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Cohort, Correction, CorrectionContext, Parameters, Population
from fedsim.strategies.corrections.scaffold import check_optimizer_is_sgd


@dataclass(frozen=True)
class MimeLiteState:
    """MimeLite's server state: the momentum that clients apply in every local step."""

    mean: Vector
    population: Population


@dataclass(frozen=True, kw_only=True)
class MimeLite(Correction[MimeLiteState]):
    """MimeLite: apply the server's fixed momentum in every local step (Karimireddy et al. 2021).

    >>> rule = MimeLite(beta=0.5)
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> rule.step(state, Cohort(1, np.array([0])), {"gradient": np.array([4.0])}, None)[0].mean.tolist()
    [4.0]
    """

    needs_full_gradient: ClassVar[bool] = True

    strength_option: ClassVar[str] = "beta"
    name: Literal["mime-lite"] = "mime-lite"
    beta: Annotated[float, Ge(0), Lt(1)] = 0.9
    """The weight of the server's momentum in each local step; 0 turns the correction off."""

    def find_problems_in(self, setting: CorrectionContext) -> Iterator[tuple[str, str]]:
        """Require SGD as the client optimizer for MimeLite.

        MimeLite scales each gradient by 1 - momentum coefficient, and an adaptive optimizer would undo this scaling.
        """
        yield from check_optimizer_is_sgd(setting, self.name, "adds the server's momentum to SGD steps")

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Add beta / (1 - beta) times the server's momentum to every gradient; beta is the momentum coefficient."""
        shift = self.beta / (1.0 - self.beta) * lane.shared["m"]
        return TrainingAdjustments(
            shift=np.broadcast_to(shift, (len(lane.has_stored), len(shift)))
        )  # (C, d), without copying

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Return the full-batch gradient at the global model, which the client sends to the server."""
        assert lane.gradient is not None, "the full-batch gradient was requested but not computed"
        return {"gradient": lane.gradient}

    def start(self, params: Parameters, population: Population) -> MimeLiteState:
        """Start with zero server momentum."""
        return MimeLiteState(np.zeros(len(params)), population)

    def build_instructions(self, state: MimeLiteState, cohort: Cohort) -> ClientInstructions:
        """Send the server's momentum to the clients, and scale their learning rate by 1 - momentum coefficient."""
        # `before_training` divides its shift by the same factor, so the step contains beta m.
        return ClientInstructions(shared={"m": state.mean}, lr_factor=1.0 - self.beta)

    def ask(self, state: MimeLiteState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the participants' full-batch gradients at the global model."""
        return {"gradient": LinearSum(state.population.weights[cohort.clients], of="gradient")}

    def step(
        self, state: MimeLiteState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[MimeLiteState, Vector | None]:
        """Update MimeLite's server momentum with the clients' mean gradient. The model update is not changed."""
        if len(cohort) == 0:
            return state, update
        mean = sums["gradient"] / state.population.weights[cohort.clients].sum()
        return replace(state, mean=(1.0 - self.beta) * mean + self.beta * state.mean), update
