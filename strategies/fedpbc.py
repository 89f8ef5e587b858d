"""FedPBC: all clients train in every round, and the server sends its average only to the participants.

Xiang, Ioannidis, Yeh, Joe-Wong and Su, 2024, arXiv 2404.10091. PBC stands for postponed broadcast. Every client trains
from its own model x_i in every round, also when it cannot reach the server. With delta_i its update and S the
participants:

    on all clients:   x_i <- x_i + delta_i
    x = mean_S x_i
    then, on S only:  x_i <- x

Averaging within S does not change the mean of all x_i, so every client's training enters that mean with the same
weight. The method needs no participation probabilities. The run's model is the server's average x. A round costs as
much computation as one with full participation, but only the participants count as traffic.

The server keeps each client's last round, and the workers store one model per client. In an empty round, the clients
train, and the server's model does not change.

Departures from the paper: with `weights: examples` the mean is weighted.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.core.contracts import Cohort, LinearSum, Sums, Vector
from fedsim.strategies.client_models import OFFSET, ClientModelState, RuleWithPerClientModels


@dataclass(frozen=True, kw_only=True)
class FedPBC(RuleWithPerClientModels):
    """FedPBC: clients keep training while they are unavailable, and only participants receive the average.

    >>> from fedsim.conformance import QuadraticProblem, simulate
    >>> [round(moment.params.item(), 4) for moment in simulate(FedPBC(), QuadraticProblem(), [[0], [1], [0, 1]])]
    [1.0, 0.81, 3.2797, 2.0892]
    """

    trains_offline: ClassVar[bool] = True

    name: Literal["fedpbc"] = "fedpbc"

    def ask(self, state: ClientModelState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request two weighted sums over the participants: their updates, and (own model - global model)."""
        weights = state.population.weights[cohort.clients]
        return {"offset": LinearSum(weights, of=OFFSET), "update": LinearSum(weights)}

    def step(self, state: ClientModelState, cohort: Cohort, sums: Sums) -> tuple[ClientModelState, Vector | None]:
        """Return the step from the server's model to the weighted mean of the participants' models."""
        weight = float(state.population.weights[cohort.clients].sum())
        return state.record_participants(cohort), (sums["offset"] + sums["update"]) / weight if weight else None
