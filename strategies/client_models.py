"""The base class of rules whose clients keep their own models, and receive the server's only when they participate."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from fedsim.core.aggregation_requests import UNSENT_PREFIX
from fedsim.core.client_hooks import OWN_MODEL, ClientHookInputs, Rows, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Cohort, Ids, Parameters, Population, Rule, Vector

OFFSET = UNSENT_PREFIX + "offset"
"""The name of the vector x_i - x, a client's own model minus the server's. It shares an upload with the update."""


@dataclass(frozen=True)
class ClientModelState:
    """The server's state for strategies in which clients keep their own models.

    Attributes
    ----------
    rounds : the round in which each client last participated, or 0 if it never has.
    ahead : a strategy may send the participants a different model than the global model that fedsim evaluates. This
        vector is the sent model minus the global model, or None if the two are equal.
    """

    population: Population
    rounds: Ids
    ahead: Vector | None = None

    def record_participants(self, cohort: Cohort) -> ClientModelState:
        """Return a copy of the state that records this round as the last round of each participant."""
        rounds = self.rounds.copy()
        rounds[cohort.clients] = cohort.round
        return replace(self, rounds=rounds)


@dataclass(frozen=True, kw_only=True)
class RuleWithPerClientModels(Rule[ClientModelState]):
    """Base class of strategies in which each client trains from its own model instead of from the server's.

    A client's update is its trained model minus its own starting model. After a round, the participants replace their
    models with the server's new one. Subclasses implement `ask` and `step`.
    """

    linear: ClassVar[bool] = False
    stored_vectors: ClassVar[tuple[str, ...]] = (OWN_MODEL,)
    single_model_reason: ClassVar[str] = (
        "a client keeps the model that it last received, which belongs to its former cluster"
    )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject a drift correction, because corrections assume that clients start from the server's model."""
        if self.correction is not None:
            yield (
                "correction",
                (
                    "is not supported: a correction assumes that clients start from the server's model, but in this "
                    "strategy they start from their own; remove this key"
                ),
            )

    def start(self, params: Parameters, population: Population) -> ClientModelState:
        """Return the initial state, in which no client has participated yet."""
        return ClientModelState(population, np.zeros(population.num_clients, np.int64))

    def select_model_receivers(self, state: ClientModelState, round: int) -> Ids:
        """Return the clients that replace their own model with the server's: the previous round's participants.

        Before round 1, all clients receive the initial model.
        """
        return np.flatnonzero(state.rounds == round - 1)

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Start each client's training from its own model."""
        return TrainingAdjustments(start=lane.stored[OWN_MODEL], delta_from_start=True)

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Store the trained model as the client's own, until the client receives the server's model."""
        start = lane.stored[OWN_MODEL]
        return {OWN_MODEL: start + trained.delta, OFFSET: start - lane.params}
