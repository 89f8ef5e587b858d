"""Steps around the aggregation rule: the one way in which a feature changes a round on the server.

`RuleStrategy` runs a list of steps. At each of these points, every step may change the `ServerRound`, in list order:

    before_ask      the state
                    -- the rule's `ask`
    after_ask       the requests and the instructions for the clients
                    -- the clients train
    before_rule     the sums or rows that the rule receives: noise, colluding attackers, pre-aggregation
                    -- the rule's `step`
    after_rule      the update
                    -- the server optimizer
    after_update    the model

A step keeps nothing in itself, because clusters share it and checkpoints do not save it. Its state belongs in
`ServerState.steps`, under a name of its own.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedsim.core import Cohort, Layout, Population, Rule
from fedsim.core.aggregation_requests import NodeRequest
from fedsim.core.client_hooks import NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, SumRequest, Sums, Vector
from fedsim.core.rng import Mask
from fedsim.core.update_coefficients import ClientUpdateCoefficients
from fedsim.server.base import ServerState, StepReport


@dataclass
class ServerRound:
    """A round in progress. Steps assign new values to its fields, and never change a state or an array in place.

    Attributes
    ----------
    client_ids : (N,) the run's ids of the population's clients. They differ from the indices only in a cluster.
    layout : the model's tensors, or None for a plain vector.
    state : the server's state so far.
    before : the state that the rule's `ask` and `step` receive.
    invited, cohort : the selected clients, and those that replied. They are equal until the replies arrive.
    requests, sums : what the rule and its correction ask for, and the rule's answers.
    exact_sums : the rule's answers as the nodes sent them, before any step has changed them.
    deferred : the names of the rule's requests that a step answers instead of the nodes.
    step_requests, step_sums : what the steps ask for themselves, and the answers.
    stored_scales : (N,) the factors on the stored updates, if there are any.
    rate : the server's learning rate.
    coefficients : the weights of the clients' updates in `update`; None if it is not linear in them.
    notes : what a step keeps between two points of the round, by the step's name.
    reports : what the steps measured, by the step's name.
    """

    number: int
    rule: Rule
    population: Population
    client_ids: Ids
    layout: Layout | None
    state: ServerState
    before: ServerState
    invited: Cohort
    cohort: Cohort
    rate: float
    requests: dict[str, SumRequest] = field(default_factory=dict)
    deferred: tuple[str, ...] = ()
    step_requests: dict[str, NodeRequest] = field(default_factory=dict)
    instructions: ClientInstructions = NO_INSTRUCTIONS
    stored_scales: Vector | None = None
    sums: Sums = field(default_factory=dict)
    exact_sums: Sums = field(default_factory=dict)
    step_sums: Sums = field(default_factory=dict)
    update: Vector | None = None
    coefficients: ClientUpdateCoefficients | None = None
    notes: dict[str, Any] = field(default_factory=dict)
    reports: dict[str, StepReport] = field(default_factory=dict)


class AggregationStep:
    """Base class of the steps around a rule. Each method does nothing by default."""

    def start(self, state: ServerState, population: Population) -> ServerState:
        """Return the state before round 1, with this step's part added."""
        return state

    def before_ask(self, round: ServerRound) -> None:
        """Change `round.state` before the rule sees it."""

    def after_ask(self, round: ServerRound) -> None:
        """Change `round.requests`, or add to `round.step_requests` and `round.instructions`."""

    def before_rule(self, round: ServerRound) -> None:
        """Change `round.sums` before the rule's `step` receives them."""

    def after_rule(self, round: ServerRound) -> None:
        """Change `round.update` before the server optimizer receives it."""

    def after_update(self, round: ServerRound) -> None:
        """Change the new model in `round.state`, or add to `round.reports`."""

    def scale_stored_updates(self, state: ServerState, round: int) -> Vector | None:
        """Return the factors (N,) with which the stored updates count in a round, or None for 1."""
        return None

    def mask_unsent_parameters(self, round: int) -> Mask | None:
        """Return the parameters (d,) that the clients receive in a round but do not send, or None."""
        return None

    def count_patch_bytes(self, ranks: Ids) -> Ids:
        """Return the bytes that each client downloads to catch up with patches of its total rank; see `StepReport`."""
        return np.zeros_like(ranks)
