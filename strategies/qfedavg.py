"""q-FedAvg: give clients with a higher loss more weight, for a more even accuracy.

Li et al., "Fair resource allocation in federated learning", ICLR 2020, arXiv 1905.10497, Algorithm 2 with L = 1/lr. Let
F_i be the loss at the global model on all of client i's examples, plus 1e-10, and a_i the client's weight:

    v = (sum_S a_i F_i^q delta_i) / (sum_S a_i (F_i^q + q F_i^(q-1) |delta_i|^2 / lr))

Each participant sends one more number. The server keeps no state. In an empty round, the model does not change.

Departures from the paper: the a_i can be proportional to the number of examples, and a negative loss counts as 0.
Flower's QFedAvg uses the loss that a client reports from training instead of F_i.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.aggregation_requests import UNSENT_PREFIX, LinearSum, Sums, Vector
from fedsim.core.client_hooks import (
    ClientHookInputs,
    ClientSetup,
    Rows,
    Shape,
    TrainedClients,
)
from fedsim.core.contracts import Cohort, Parameters, Population, Rule

WEIGHTED_UPDATE = UNSENT_PREFIX + "weighted update"
"""F_i^q delta_i, which a client sends in place of its update."""


@dataclass(frozen=True, kw_only=True)
class QFedAvg(Rule[Population]):
    """q-FedAvg: weight each update by a power of the client's loss (Li et al. 2020)."""

    paper_name: ClassVar[str] = "q-FedAvg"
    paper_symbols: ClassVar[dict[str, str]] = {"q": "q"}
    needs = ("client_losses",)
    needs_initial_loss: ClassVar[bool] = True
    linear: ClassVar[bool] = False

    name: Literal["qfedavg"] = "qfedavg"
    q: Annotated[float, Ge(0)] = 1.0
    """The power of the loss; 0 gives FedAvg."""

    def declare_uploads(self, setup: ClientSetup) -> dict[str, Shape]:
        return {"curvature": ()}

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> dict[str, Rows]:
        assert lane.initial_losses is not None
        loss = np.maximum(lane.initial_losses, 0.0).astype(np.float64) + 1e-10
        delta = trained.delta
        weight = loss**self.q
        square = np.asarray(np.einsum("ij,ij->i", delta, delta, dtype=np.float64))
        curvature = weight + self.q * weight / loss * square / lane.lr if lane.lr else weight
        return {WEIGHTED_UPDATE: delta * weight[:, None].astype(delta.dtype), "curvature": curvature}

    def start(self, params: Parameters, population: Population) -> Population:
        return population

    def ask(self, state: Population, cohort: Cohort) -> dict[str, LinearSum]:
        weights = state.weights[cohort.clients]
        return {"update": LinearSum(weights, of=WEIGHTED_UPDATE), "curvature": LinearSum(weights, of="curvature")}

    def step(self, state: Population, cohort: Cohort, sums: Sums) -> tuple[Population, Vector | None]:
        # The sum is 0 in an empty round, or if every F_i^q underflows.
        return state, sums["update"] / sums["curvature"] if sums["curvature"].any() else None
