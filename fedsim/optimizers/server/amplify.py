"""Amplified updates: at the end of each period, multiply the model's total change over that period by a factor.

Wang and Ji, "A unified analysis of federated learning with arbitrary client participation", NeurIPS 2022, arXiv
2205.13648, Algorithm 1 (Generalized FedAvg). With P = `period`, `factor` for the paper's eta, and x_0 the parameters at
the start of the period:

    x <- x + v in every round;   at the end of every P-th round   x <- x_0 + factor (x - x_0)

So T(v) = v + (factor - 1)(x + rate v - x_0) / rate in the last round of a period, and T(v) = v otherwise. factor = 1
has no effect.

The server keeps x_0 as a float32 vector. A round without an update still counts toward the period. If it ends the
period, the earlier updates are still amplified.

Departure from the paper: v is multiplied by the server's learning rate, which the paper does not have. At a rate of 0
the model does not change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.server_optimizer import Parameters, ServerStepInfo, UpdateTransform, Vector


@dataclass(frozen=True)
class AmplifyState:
    """The state of the server optimizer `amplify`: the global model at the start of the current period of rounds.

    At the end of the period, the optimizer scales up the model's change since that start.
    """

    origin: Parameters


@dataclass(frozen=True, kw_only=True)
class Amplify(UpdateTransform):
    """A server optimizer that, every `period` rounds, scales up the model's change over those rounds by `factor`.

    Wang and Ji (2022) propose it for clients that are available only periodically.

    >>> transform, x = Amplify(period=2, factor=3.0), np.zeros(1, np.float32)
    >>> state, update = transform.apply(transform.init(x), np.array([1.0]), ServerStepInfo(1, x))
    >>> update.tolist(), transform.apply(state, np.array([1.0]), ServerStepInfo(2, x + 1))[1].tolist()
    ([1.0], [5.0])
    """

    kind: Literal["amplify"] = "amplify"
    period: Annotated[int, Ge(1)]
    """P, the number of rounds in a period. Choose it so that every client participates within one period."""
    factor: Annotated[float, Ge(1)]
    """The amplification factor; 1 has no effect."""

    def init(self, params: Parameters) -> AmplifyState:
        """Return the initial state of the server optimizer `amplify`, which is the initial global model.

        The optimizer needs this model to measure the change during the first `period` rounds, which it then scales up.
        """
        return AmplifyState(params)

    def _save_model_at_period_start(self, state: AmplifyState, server: ServerStepInfo) -> AmplifyState:
        return AmplifyState(server.params) if (server.round - 1) % self.period == 0 else state

    def apply(self, state: AmplifyState, update: Vector, server: ServerStepInfo) -> tuple[AmplifyState, Vector]:
        """Return the new state and the server update, which is enlarged in every `period`-th round.

        In such a round, the update makes the model's total change over the last `period` rounds `factor` times as
        large. In other rounds, the update is unchanged.
        """
        state = self._save_model_at_period_start(state, server)
        if server.round % self.period or server.lr == 0:  # also avoids dividing by a rate of 0
            return state, update
        change = server.params.astype(np.float64) - state.origin
        # The server multiplies by the rate again, which gives x_0 + factor (x + rate v - x_0).
        return state, self.factor * update + (self.factor - 1) * change / server.lr

    def apply_without_update(self, state: AmplifyState, server: ServerStepInfo) -> tuple[AmplifyState, Vector | None]:
        """Return the optimizer's new state and the server update for a round without any client updates.

        Every `period` rounds, this optimizer scales up the model's change over those rounds by `factor`. It does so
        even if the last of those rounds has no client updates. In all other rounds, the returned update is None.
        """
        state = self._save_model_at_period_start(state, server)
        if server.round % self.period or np.array_equal(server.params, state.origin):
            return state, None
        return self.apply(state, np.zeros(len(server.params)), server)
