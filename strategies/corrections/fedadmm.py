"""FedADMM: clients minimize an augmented Lagrangian and send the combined change of their primal and dual variables.

Gong, Li and Freris, "FedADMM: a robust federated deep learning framework with adaptivity to system heterogeneity", ICDE
2022, arXiv 2204.03529, Algorithm 1. Let y_i be the client's dual variable, x the global model, and w_i the client's
last local model, which is the initial model until the client first participates:

    every local step   gradient + y_i + rho (w - x)
    then               y_i+ = y_i + rho (w_i+ - x);   the message is (w_i+ - w_i) + (y_i+ - y_i) / rho
    on the server      update <- update + the mean over S of (message - delta_i), weighted by a_i

With `fedavg` and `normalise: participants`, the update is the paper's mean of the messages, and `server_lr` is its eta.
A client stores y_i and u_i = w_i + y_i / rho. The message is the change of u_i.

The server keeps the initial model, and records which clients have participated. In an empty round, the correction adds
nothing. If the rule produces no update, the model does not change.

Departures from the paper: local training starts at x and takes the steps set in `client:`. The mean can be weighted by
the number of examples, and any rule can replace FedAvg.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Gt

from fedsim.core.aggregation_requests import LinearSum, Sums, Vector
from fedsim.core.client_hooks import ClientHookInputs, ClientInstructions, Rows, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Cohort, Correction, Parameters, Population


@dataclass(frozen=True)
class FedAdmmState:
    """FedADMM's server state: the initial model, and which clients have participated so far."""

    first: Vector
    seen: npt.NDArray[np.bool_]
    population: Population


@dataclass(frozen=True, kw_only=True)
class FedADMM(Correction[FedAdmmState]):
    """FedADMM: clients send the combined change of their primal and dual variables (Gong, Li & Freris 2022).

    >>> rule = FedADMM(rho=2.0)
    >>> state = rule.start(np.ones(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> sums = {"augmented": np.array([2.0]), "moved": np.array([0.5])}
    >>> after, update = rule.step(state, Cohort(1, np.array([1])), sums, np.array([1.0]))
    >>> update.tolist(), after.seen.tolist()
    ([3.0], [False, True])
    """

    linear: ClassVar[bool] = False
    stored_vectors: ClassVar[tuple[str, ...]] = ("augmented", "dual")
    single_model_reason: ClassVar[str] = (
        "its updates add up each client's changes over time, and another cluster's model has not received the "
        "earlier ones"
    )

    name: Literal["fedadmm"] = "fedadmm"
    rho: Annotated[float, Gt(0)] = 1.0
    """The strength of the proximal term, and the step size of the dual variable."""

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Add each client's dual variable to its gradients."""
        return TrainingAdjustments(shift=lane.stored["dual"])

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Store two vectors on each client: its new ADMM dual variable, and (local model + dual variable / rho).

        rho is the ADMM penalty coefficient. The server averages the changes in the second vector.
        """
        dual = lane.stored["dual"] + self.rho * trained.delta  # training starts at x, so delta is w_i+ - x
        return {"augmented": lane.params + trained.delta + dual / self.rho, "dual": dual}

    def get_reference_vectors(self, lane: ClientHookInputs) -> Mapping[str, Rows]:
        """Return each client's previously stored FedADMM vectors, so that only their change is compressed.

        The two vectors are the dual variable, and (local model + dual variable / rho). For a client that has not
        participated yet, the global model takes the place of the second vector.
        """
        return {**lane.stored, "augmented": np.where(lane.has_stored[:, None], lane.stored["augmented"], lane.params)}

    def start(self, params: Parameters, population: Population) -> FedAdmmState:
        """Start with every local model at the initial model, and every dual variable at 0."""
        return FedAdmmState(params.astype(np.float64), np.zeros(population.num_clients, bool), population)

    def build_instructions(self, state: FedAdmmState, cohort: Cohort) -> ClientInstructions:
        """Tell the clients to add the proximal term rho * (local model - global model) to every gradient."""
        return ClientInstructions(proximal_mu=self.rho)

    def ask(self, state: FedAdmmState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the two weighted sums over the participants from which FedADMM computes the server update.

        The first sum adds up the model updates. The second adds up the changes in (local model + dual variable / rho),
        where rho is the ADMM penalty coefficient.
        """
        weights = state.population.weights[cohort.clients]
        return {"augmented": LinearSum(weights, -weights, stored=True, of="augmented"), "moved": LinearSum(weights)}

    def step(
        self, state: FedAdmmState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[FedAdmmState, Vector | None]:
        """Replace the aggregated update with FedADMM's server update, and record which clients have participated.

        The server update is the participants' mean change in (local model + dual variable / rho). rho is the ADMM
        penalty coefficient.
        """
        if len(cohort) == 0:  # the total weight would be 0
            return state, update
        weights = state.population.weights[cohort.clients]
        new = ~state.seen[cohort.clients]
        # A new client's stored u_i is 0 but should be the initial model, so the server subtracts that model.
        adjustment = sums["augmented"] - weights[new].sum() * state.first - sums["moved"]
        seen = state.seen.copy()
        seen[cohort.clients] = True
        return replace(state, seen=seen), None if update is None else update + adjustment / weights.sum()
