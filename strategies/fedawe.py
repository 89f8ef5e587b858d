"""FedAWE: a client repeats its update once for each round since it last participated.

Xiang, Ioannidis, Yeh, Joe-Wong and Su, "Efficient federated learning against heterogeneous and non-stationary client
unavailability", NeurIPS 2024, arXiv 2409.17446. Each client keeps its own model x_i and the round tau_i of its last
participation, at first 0. In round t a participant trains from x_i, which gives delta_i. With eta = `server_lr`:

    x = mean_S x_i + eta mean_S (t - tau_i) delta_i
    then, on S only:  x_i <- x,   tau_i <- t

The factors t - tau_i of a client add up to the number of rounds, however rarely it participates. The method therefore
needs no participation probabilities, and these may change over time.

The run's model, which is evaluated and saved, is the server's average x. It is noisy, because a client that returns
after a long absence takes a long step. With `output: mean` it is the mean of all clients' models, as in the authors'
experiments. The clients train in the same way in both cases.

The server keeps each client's tau_i, and the workers store one model per client. In an empty round, nothing changes.

Departures from the paper: with `weights: examples` the means are weighted. To match the authors' code, set `clip: 0.5`,
`output: mean` and `client.schedule: {kind: inverse_sqrt, offset: 9}`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import sqrt
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt

from fedsim.core.client_hooks import NO_INSTRUCTIONS, OWN_MODEL_OFFSET, ClientInstructions
from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Sums, Vector
from fedsim.strategies.client_models import OFFSET, ClientModelState, RuleWithPerClientModels


@dataclass(frozen=True, kw_only=True)
class FedAWE(RuleWithPerClientModels):
    """FedAWE: scale each update by the rounds since the client last participated (Xiang et al. 2024).

    >>> from fedsim.conformance import QuadraticProblem, simulate
    >>> [round(moment.params.item(), 4) for moment in simulate(FedAWE(), QuadraticProblem(), [[0], [1], [0, 1]])]
    [1.0, 0.81, 4.06, 2.2658]
    """

    privacy_kinds = ("dp_sgd", "local")
    name: Literal["fedawe"] = "fedawe"
    clip: Annotated[float, Gt(0)] | None = None
    """The largest Euclidean norm of mean_S (t - tau_i) delta_i. The default is no limit; the authors' code uses 0.5."""
    output: Literal["average", "mean"] = "average"
    """The run's model: the server's average over the participants, or the mean of all clients' models."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject options that FedAWE does not support, such as a drift correction.

        With `output: mean`, a server optimizer and server weight decay are rejected too.
        """
        yield from super().find_problems()
        if self.output != "mean":
            return
        for key in ("server_optimizer", "server_weight_decay"):
            if getattr(self, key):
                yield (
                    key,
                    (
                        "cannot be combined with `output: mean`, because the server does not hold the clients' mean "
                        "model; remove one of the two keys"
                    ),
                )

    def start(self, params: Parameters, population: Population) -> ClientModelState:
        """Return the initial state, in which all clients hold the initial model."""
        return replace(
            super().start(params, population), ahead=np.zeros(len(params)) if self.output == "mean" else None
        )

    def build_instructions(self, state: ClientModelState, cohort: Cohort) -> ClientInstructions:
        """Send the data that FedAWE's clients need to continue from the average model of the previous participants.

        By default this average is the global model, so no extra data is sent. With the option `output: mean`, the
        global model is the mean over all clients instead. The server then also sends the difference between the two
        models.
        """
        return NO_INSTRUCTIONS if state.ahead is None else ClientInstructions({OWN_MODEL_OFFSET: state.ahead})

    def get_server_lr(self, round: int) -> float:
        """Return 1, because FedAWE applies the server learning rate itself when it computes the model update."""
        # `step` must scale the clients' updates by `server_lr`, but not their models. The server must not apply the
        # rate a second time.
        return 1.0

    def ask(self, state: ClientModelState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sums of the participants' scaled updates and of their offsets from the global model.

        Each update is multiplied by the number of rounds since its client last participated. A client's offset is its
        own model minus the global model.
        """
        weights = state.population.weights[cohort.clients]
        gaps = cohort.round - state.rounds[cohort.clients]
        return {"offset": LinearSum(weights, of=OFFSET), "echo": LinearSum(weights * gaps)}

    def step(self, state: ClientModelState, cohort: Cohort, sums: Sums) -> tuple[ClientModelState, Vector | None]:
        """Return the update that moves the global model to the average of the participants' new models.

        With `output: mean`, the update moves it to the mean of all clients' models instead.
        """
        weight = float(state.population.weights[cohort.clients].sum())
        if weight == 0.0:
            return state.record_participants(cohort), None
        echo = sums["echo"] / weight
        if self.clip is not None and (norm := sqrt(np.einsum("i,i->", echo, echo))) > self.clip:
            echo *= self.clip / norm
        echo *= super().get_server_lr(cohort.round)
        to_average = sums["offset"] / weight + echo
        if state.ahead is None:
            return state.record_participants(cohort), to_average
        to_mean = weight * echo  # Averaging within S does not change the mean of all clients.
        return replace(state.record_participants(cohort), ahead=to_average - to_mean), to_mean
