"""MimiC: correct each client's update so that it mimics the server's update, to compensate for client dropout.

The correction is the server's update minus the client's update, both from the client's last participation.

Sun, Mao and Zhang, "MimiC: combating client dropouts in federated learning by mimicking central updates", IEEE
Transactions on Mobile Computing 2024, arXiv 2306.12212, Algorithm 1, and the authors' public code. Let h_i be the last
update of client i, and V_i the server's update v in that round. Both are 0 until the client first participates.

    v = (1/|S|) sum_S (delta_i - h_i + V_i);    then, on S only:  h_i <- delta_i,  V_i <- v

V_i - h_i is the paper's correction variable c_i. If exactly the same clients participate again, v is the previous v
plus the mean change of their updates. Client weights are uniform (a_i = 1/N), and the rule needs no participation
probabilities. V_i is not a linear combination of the stored updates, so fedsim reports no effective weights, and the
probe estimates bias and variance by sampling only. If the learning rate changes, h_i and V_i are rescaled to it.

The server keeps each client's last round, and its own update for each of those rounds. The number of these vectors is
at most the length of the longest absence. The workers store one h_i per client. In an empty round, the model does not
change.

Departures from the paper: the paper has all clients participate in round 1. In fedsim, a client starts with a
correction of 0 whenever it first participates. The authors' code takes V_i from the change of the model, which equals v
at `server_lr: 1`. It rescales neither h_i nor V_i, which is `memory: {of: update}`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Cohort, Ids, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.inverse_probability import check_uniform_weights


@dataclass(frozen=True)
class MimicState:
    """MimiC's server state: for each client, the server's model update of the last round in which it took part.

    Attributes
    ----------
    last : each client's last round, or 0 if it has never participated.
    rounds, updates : these rounds (R,) in ascending order, and the server's update in each (R, d).
    """

    last: Ids
    rounds: Ids
    updates: npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class MimiC(Rule[MimicState]):
    """MimiC: correct each client's update so that it mimics the server's update (Sun et al. 2024).

    >>> rule = MimiC()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    >>> state, update = rule.step(state, Cohort(1, np.array([0, 1])), {"update": np.array([6.0])})
    >>> update.tolist(), rule.step(state, Cohort(2, np.array([0])), {"update": np.array([1.0])})[1].tolist()
    ([3.0], [4.0])
    """

    privacy_kinds = ("dp_sgd", "local")
    stores_updates: ClassVar[bool] = True
    single_model_reason: ClassVar[str] = (
        "it stores the server's update from each client's last round, which is not valid for another cluster's model"
    )
    linear: ClassVar[bool] = False

    name: Literal["mimic"] = "mimic"

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject non-uniform client weights."""
        yield from check_uniform_weights(self.weights, "mimic")

    def start(self, params: Parameters, population: Population) -> MimicState:
        """Return MimiC's initial server state, in which no client has participated and no update is stored."""
        never = np.zeros(population.num_clients, np.int64)
        return MimicState(never, np.zeros(0, np.int64), np.zeros((0, len(params))))

    def ask(self, state: MimicState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the sum of the differences between each participant's new update and its stored update."""
        ones = np.ones(len(cohort))
        return {"update": LinearSum(ones, -ones)}

    def step(self, state: MimicState, cohort: Cohort, sums: Sums) -> tuple[MimicState, Vector | None]:
        """Compute MimiC's model update: the mean of the participants' corrected updates.

        A client's correction is the server's update minus the client's own update, both from the last round in which
        the client took part.
        """
        if len(cohort) == 0:
            return state, None
        # (R,) the number of participants whose last round is each stored round. New clients match none, so V_i = 0.
        counts = np.array([np.sum(state.last[cohort.clients] == round) for round in state.rounds], np.float64)
        update = (sums["update"] + counts @ state.updates) / len(cohort)
        last = state.last.copy()
        last[cohort.clients] = cohort.round
        is_needed = np.isin(state.rounds, last)  # otherwise the state would grow by (d,) in every round
        rounds = np.append(state.rounds[is_needed], cohort.round)
        return MimicState(last, rounds, np.vstack([state.updates[is_needed], update])), update

    def rescale_state(self, state: MimicState, factor: float) -> MimicState:
        return replace(state, updates=factor * state.updates)
