"""Answer a selector's questions to the clients before a round begins, and record what they cost."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field, replace

import numpy as np

from fedsim.backends.grid import NodeGrid
from fedsim.core.aggregation_requests import ClientDots, LinearSum, combine_node_replies, group_clients_by_node
from fedsim.core.contracts import Ids, Vector
from fedsim.core.strategy_traits import read_traits
from fedsim.participation.message_account import RoundMessages
from fedsim.participation.simulator import ParticipationSimulator, Question
from fedsim.server.base import ServerStrategy
from fedsim.server.steps import AggregationStep, ServerRound
from fedsim.server.strategy import RuleStrategy, decode_replies


@dataclass
class RunningClients:
    """The clients of a run in one round. It implements `ClientQueries`.

    Attributes
    ----------
    strategy : the server's strategy, or None in gossip.
    batch_size : the number of examples in a local step.
    questions : who was asked so far, and the work that it took.
    """

    round: int
    strategy: ServerStrategy | None
    grid: NodeGrid
    environment: ParticipationSimulator
    available: Ids
    num_examples: Ids
    batch_size: int
    questions: list[Question] = field(default_factory=list)

    def predict_durations(self) -> Vector | None:
        clock = self.environment.clock
        everyone = np.arange(len(self.num_examples))
        if clock is None:
            return None
        sizes = self.environment.account.predict_bytes(self.round, everyone)
        steady = replace(clock, jitter=0.0)
        return steady.compute_completion_seconds(self.round, everyone, self.environment.local_steps, *sizes)

    def ask_losses(self, clients: Ids, one_batch: bool) -> Vector:
        if self.strategy is None:
            raise ValueError("ask_losses needs a global model, and gossip has none; choose without the losses")
        assert self.strategy.state is not None
        asked = self._sort_available(clients)
        losses = np.zeros(len(asked))
        for params, members in self.strategy.list_models(self.strategy.state):
            users = asked if members is None else np.intersect1d(asked, members)
            groups = {node: users[part] for node, part in group_clients_by_node(users, self.grid.num_nodes)}
            calls = {node: (params, group, self.round, one_batch) for node, group in groups.items()}
            for node, values in self.grid.call_nodes("measure_losses", calls).items():
                losses[asked.searchsorted(groups[node])] = values
        batches = -(-self.num_examples[asked] // self.batch_size)
        sizes = self.environment.account.count_download_bytes(self.round, asked, RoundMessages())
        self.questions.append(Question(asked, np.minimum(batches, 1) if one_batch else batches, sizes, trains=False))
        return losses[asked.searchsorted(clients)]

    def ask_norms(self, clients: Ids) -> Vector:
        if not isinstance(self.strategy, RuleStrategy) or not read_traits(self.strategy.rule).sampled_sums:
            raise ValueError("ask_norms needs a rule that divides by the clients' chances; set knows_chances = True")
        asked = self._sort_available(clients)
        terms = _MeasureTerms()
        trial = copy(self.strategy)
        trial.participation = lambda round: asked
        trial.steps = (*trial.steps, terms)
        trial.trains_offline = trial.measures_variance = False
        work = trial.choose_participants(self.round, self.grid)
        replies = decode_replies(self.grid.collect(self.grid.send_training_tasks(work)).replies)
        # The senders train again in the round itself, to the same result. The others must keep nothing.
        self.grid.call_nodes("discard_round", {reply.node: (self.round,) for reply in replies})
        sizes, _ = self.environment.account.predict_bytes(self.round, asked)
        self.questions.append(Question(asked, self.environment.count_gradients(self.round, asked), sizes, trains=True))
        norms = np.full(len(asked), np.nan)
        if replies:
            replied = asked.searchsorted(np.sort(np.concatenate([reply.clients for reply in replies])))
            products = combine_node_replies([reply.sums for reply in replies], terms.requests, 0)
            squares = sum(terms.factors[name][replied] * rows[:, 0] for name, rows in products.items())
            norms[replied] = np.sqrt(np.maximum(squares, 0.0))
        return norms[asked.searchsorted(clients)]

    def _sort_available(self, clients: Ids) -> Ids:
        if len(absent := np.setdiff1d(clients, self.available)):
            raise ValueError(f"client {absent[0]} cannot be asked in round {self.round}, because it is not available")
        return np.unique(np.asarray(clients, np.int64))


class _MeasureTerms(AggregationStep):
    """Requests the inner products in |f delta + s h|^2 = f^2 <delta, delta> + 2 f s <delta, h> + s^2 <h, h>."""

    def __init__(self) -> None:
        self.requests: dict[str, ClientDots] = {}
        self.factors: dict[str, Vector] = {}

    def after_ask(self, round: ServerRound) -> None:
        fresh, stale = _sum_coefficients(round)
        products = {("delta", "delta"): fresh * fresh}
        if stale.any():
            products |= {("delta", "h"): 2 * (fresh * stale), ("h", "h"): stale * stale}
        for (one, other), factors in products.items():
            name = f"selection {one} {other}"
            self.requests[name] = ClientDots(np.ones(len(fresh)), one, other)  # type: ignore[arg-type]
            self.factors[name] = factors
        round.step_requests |= self.requests


def _sum_coefficients(round: ServerRound) -> tuple[Vector, Vector]:
    """Return the factors on delta_i and h_i by which the update changes if client i sends."""
    clients = round.invited.clients
    fresh = np.zeros(len(clients))
    stale = np.zeros(len(clients))
    for name in read_traits(round.rule).sampled_sums:
        request = round.requests[name]
        assert isinstance(request, LinearSum), "`sampled_sums` names weighted sums"
        fresh += request.fresh if request.over == "cohort" else request.fresh[clients]
        if request.stale is not None:
            # A sum over all memories loses the h_i of a client that sends.
            stale += request.stale if request.over == "cohort" else -request.stale[clients]
    return fresh, stale
