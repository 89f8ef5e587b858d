"""FedAWE: a client repeats its update once for each round since it last participated.

Xiang, Ioannidis, Yeh, Joe-Wong and Su, "Efficient federated learning against heterogeneous and non-stationary client
unavailability", NeurIPS 2024, arXiv 2409.17446. Each client keeps its own model x_i and the round tau_i of its last
participation, at first 0. In round t a participant trains from x_i, which gives delta_i. With eta = `server_lr`:

    x = mean_S x_i + eta mean_S (t - tau_i) delta_i
    then, on S only:  x_i <- x,   tau_i <- t

The factors t - tau_i of a client add up to the number of rounds, however rarely it participates. The method therefore
needs no p_i, and the p_i may change over time. The run's model is the server's average x.

State: tau_i, O(N). The hosts store the clients' models (N x d). Empty round: nothing changes.

Departures from the paper: with `weights: examples` the means are weighted. To match the authors' code, set `clip: 0.5`
and `client.schedule: {kind: inverse_sqrt, offset: 9}`. That code evaluates the mean of all x_i instead of x.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt

from fedsim.core.contracts import Cohort, LinearSum, Sums, Vector
from fedsim.strategies.own_models import OFFSET, LastRounds, OwnModelRule


@dataclass(frozen=True, kw_only=True)
class FedAWE(OwnModelRule):
    """FedAWE: scale each update by the rounds since the client last participated (Xiang et al. 2024).

    >>> from fedsim.conformance import Problem, play
    >>> [round(moment.params.item(), 4) for moment in play(FedAWE(), Problem(), [[0], [1], [0, 1]])]
    [1.0, 0.81, 4.06, 2.2658]
    """

    name: Literal["fedawe"] = "fedawe"
    clip: Annotated[float, Gt(0)] | None = None
    """The largest Euclidean norm of mean_S (t - tau_i) delta_i. The default is no limit; the authors' code uses 0.5."""

    def server_rate(self, round: int) -> float:
        """Return 1: `step` applies the server's learning rate itself, to the deltas and not to the clients' models."""
        return 1.0

    def ask(self, state: LastRounds, cohort: Cohort) -> dict[str, LinearSum]:
        """Request sum_S a_i (x_i - x) and sum_S a_i (t - tau_i) delta_i."""
        weights, gaps = state.population.weights[cohort.clients], cohort.round - state.rounds[cohort.clients]
        return {"offset": LinearSum(weights, of=OFFSET), "echo": LinearSum(weights * gaps)}

    def step(self, state: LastRounds, cohort: Cohort, sums: Sums) -> tuple[LastRounds, Vector | None]:
        """Move the server's model to the participants' mean."""
        weight = float(state.population.weights[cohort.clients].sum())
        if weight == 0.0:
            return state.after(cohort), None
        echo = sums["echo"] / weight
        if self.clip is not None and (norm := sqrt(np.einsum("i,i->", echo, echo))) > self.clip:
            echo *= self.clip / norm
        return state.after(cohort), sums["offset"] / weight + super().server_rate(cohort.round) * echo
