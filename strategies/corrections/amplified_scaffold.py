"""Amplified SCAFFOLD: for periodic participation, refresh the control variates and amplify the update once per period.

Crawshaw and Liu, "Federated learning under periodic client participation and heterogeneity: a new
communication-efficient algorithm and analysis", NeurIPS 2024. Let x be the global model, c and c_i the control variates
of the server and of client i, and a_i the client weights. With periods of P = `period` rounds and gamma = `factor`:

    every local step   gradient + c - c_i
    at a period's end  x <- x + (gamma - 1)(x - x_last), with x_last the model at the end of the previous period
                       c_i <- the mean of client i's uncorrected gradients over all its steps in the period;
                              unchanged if the client was absent for the whole period
                       c   <- sum_i a_i c_i

A client may be absent at the end of a period, so it stores two vectors: c_i, and next_i, the running mean of its
uncorrected gradients in the period. next_i becomes c_i in the next period. P = 1 with gamma = 1 is SCAFFOLD.

The server keeps three float64 vectors: c, sum_i a_i next_i and the period's total update. It also counts each client's
participations in the period. If an empty round ends a period, the amplification still applies.

Departures from the paper: the a_i can be proportional to the number of examples. x - x_last is computed as the sum of
the updates, before `server_lr` and any server optimizer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge

from fedsim.core.aggregation_requests import LinearSum, Sums, Vector
from fedsim.core.client_hooks import ClientHookInputs, ClientInstructions, Rows, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Cohort, Correction, CorrectionContext, Parameters, Population
from fedsim.strategies.corrections.scaffold import check_optimizer_is_sgd, compute_mean_gradients


@dataclass(frozen=True)
class AmplifiedScaffoldState:
    """Amplified SCAFFOLD's server state. A period is the fixed number of rounds between control variate updates.

    Attributes
    ----------
    mean : the server's control variate for this period.
    next_mean : the server's control variate for the next period, so far.
    period_update : the sum of the period's updates.
    visits : each client's number of participations in the period.
    """

    mean: Vector
    next_mean: Vector
    period_update: Vector
    visits: npt.NDArray[np.int64]
    population: Population


@dataclass(frozen=True, kw_only=True)
class AmplifiedScaffold(Correction[AmplifiedScaffoldState]):
    """Amplified SCAFFOLD: a variant of SCAFFOLD for periodic client participation (Crawshaw & Liu 2024).

    Once every `period` rounds, it refreshes the control variates and scales the update of these rounds by `factor`.

    >>> rule = AmplifiedScaffold(period=2, factor=3.0)
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> state, update = rule.step(state, Cohort(1, np.array([0])), {"gain": np.array([4.0])}, np.array([1.0]))
    >>> state.mean.tolist(), update.tolist()
    ([0.0], [1.0])
    >>> state, update = rule.step(state, Cohort(2, np.array([1])), {"gain": np.array([1.0])}, np.array([2.0]))
    >>> state.mean.tolist(), update.tolist()
    ([5.0], [8.0])
    """

    linear: ClassVar[bool] = False
    stored_vectors: ClassVar[tuple[str, ...]] = ("control", "next")

    lacks: ClassVar[Mapping[str, str]] = {"partial_rounds": "updates the whole model in certain rounds"}

    paper_name: ClassVar[str] = "Amplified SCAFFOLD"

    name: Literal["amplified_scaffold"] = "amplified_scaffold"
    period: Annotated[int, Ge(1)] = 1
    """P, the number of rounds in a period."""
    factor: Annotated[float, Ge(0)] = 1.0
    """gamma, the factor by which a period's total update is amplified at its end."""

    def find_problems_in(self, setting: CorrectionContext) -> Iterator[tuple[str, str]]:
        """Require SGD, because the control variates are computed from the SGD update."""
        yield from check_optimizer_is_sgd(setting, self.name)

    def converges_to_optimum(self) -> bool:
        """Return whether Amplified SCAFFOLD reaches the exact optimum of quadratic problems: true if `factor` > 0."""
        return self.factor > 0.0

    def _get_control_variates(self, lane: ClientHookInputs) -> Rows:
        """Return the control variates that the clients use in this round of Amplified SCAFFOLD.

        The algorithm divides training into periods with a fixed number of rounds. A client switches to its new control
        variate the first time that it takes part in a period.
        """
        # (C, d). At the first participation, `next` still holds the mean from the client's previous period.
        return np.where(lane.per_client["visits"][:, None] == 0, lane.stored["next"], lane.stored["control"])

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Add c - c_i to every gradient, where c is the server's control variate and c_i is the client's."""
        return TrainingAdjustments(shift=lane.shared["c"] - self._get_control_variates(lane))

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Store each client's control variate, and the mean of its recent gradients without the drift correction.

        Amplified SCAFFOLD divides training into periods with a fixed number of rounds. The mean covers the current
        period, and becomes the client's control variate in a later period.
        """
        control = self._get_control_variates(lane)
        before = lane.stored["next"]
        raw = compute_mean_gradients(trained, lane.shared["c"] - control, before)
        # (C, 1) the weight of this round in the running mean
        share = (1.0 / (1.0 + lane.per_client["visits"]))[:, None].astype(raw.dtype)
        # The first participation stores `raw` itself, without rounding, so P = 1 is bitwise identical to SCAFFOLD.
        return {"control": control, "next": np.where(share == 1.0, raw, before + share * (raw - before))}

    def start(self, params: Parameters, population: Population) -> AmplifiedScaffoldState:
        """Return Amplified SCAFFOLD's initial server state, in which the server's control variate is zero."""
        zero = np.zeros(len(params))
        return AmplifiedScaffoldState(zero, zero, zero, np.zeros(population.num_clients, np.int64), population)

    def get_stored_vector_means(self, state: AmplifiedScaffoldState) -> dict[str, Vector]:
        """Return the control variate that the server will use in Amplified SCAFFOLD's next window of `period` rounds.

        Each client stores its mean gradient. The control variate is the weighted average of these gradients.
        """
        return {"next": state.next_mean}

    def update_after_reclustering(
        self, state: AmplifiedScaffoldState, sum_stored: Callable[[str, Vector], Vector]
    ) -> AmplifiedScaffoldState:
        """Recompute the server's control variate from those of the clients, after clients moved between clusters."""
        weights = state.population.weights
        participated = state.visits > 0
        # As in `_get_control_variates`, a client that has not participated in this period has its c_i in `next`.
        return replace(
            state, mean=sum_stored("control", weights * participated) + sum_stored("next", weights * ~participated)
        )

    def build_instructions(self, state: AmplifiedScaffoldState, cohort: Cohort) -> ClientInstructions:
        """Send the clients the server's control variate, and each client's recent number of participations.

        Amplified SCAFFOLD divides training into windows of `period` rounds. The count covers the current window.
        """
        return ClientInstructions({"c": state.mean}, {"visits": state.visits[cohort.clients].astype(np.float64)})

    def ask(self, state: AmplifiedScaffoldState, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the changes in the mean gradients that the participants store.

        Amplified SCAFFOLD averages each client's gradients over a window of `period` rounds. These means become the
        control variates of the next window.
        """
        weights = state.population.weights[cohort.clients]
        # c must be the mean of the memories as they are stored, after rounding.
        return {"gain": LinearSum(weights, -weights, stored=True, of="next")}

    def step(
        self, state: AmplifiedScaffoldState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[AmplifiedScaffoldState, Vector | None]:
        """Every `period` rounds, scale the total update of these rounds by `factor`, as Amplified SCAFFOLD does.

        The server's control variate is refreshed at the same time. In other rounds, the update is returned unchanged.
        """
        visits = state.visits.copy()
        next_mean = state.next_mean + sums["gain"]
        visits[cohort.clients] += 1
        period_update = (
            state.period_update if update is None else state.period_update + update
        )  # excludes the amplification itself
        if cohort.round % self.period:
            return replace(state, next_mean=next_mean, period_update=period_update, visits=visits), update
        if self.factor != 1.0 and (update is not None or period_update.any()):
            # A period can end in an empty round. If nothing moved in the whole period, there is no update.
            update = (0.0 if update is None else update) + (self.factor - 1.0) * period_update
        zero = np.zeros_like(period_update)
        return AmplifiedScaffoldState(next_mean, next_mean, zero, np.zeros_like(visits), state.population), update
