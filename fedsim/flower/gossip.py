"""Gossip in a ServerApp. Flower has no links between nodes, so the server keeps each client's model and merges for it.

The model from which a node trains depends on which client it is and, with `rejoin: pull`, on who else is present. Only
the replies show both. A reply therefore counts only if its node was sent the right model; otherwise it is asked again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fedsim.core import Cohort, EnvironmentInfo, Population, ScenarioError
from fedsim.core.contracts import Diagnostics, Vector
from fedsim.core.rng import Mask
from fedsim.flower.client_models import ClientModel, ClientModels
from fedsim.flower.deployment import Deployment
from fedsim.flower.replies import ClientUpdate
from fedsim.flower.rounds import DeployedStrategy
from fedsim.flower.sampling import Sampler
from fedsim.flower.wrappers import NoiseWrapper
from fedsim.graphs.topology import EdgeList, list_edges
from fedsim.metrics.measured.gossip import ISOLATED_FRACTION
from fedsim.server.base import RoundResult, ServerState
from fedsim.strategies.gossip import Gossip, GossipState, find_custom_average, merge
from fedsim.strategies.peers.isolation import compute_isolated_fraction, describe_isolation
from fedsim.strategies.peers.mean_model import describe_inactive, mark_trained, select_counted
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix
from fedsim.strategies.peers.model_averaging import (
    ModelAveragingInputs,
    ParameterTensorSlices,
    compute_tensor_means_and_variances,
)
from fedsim.strategies.peers.planning import RoundPlan, plan_merge, plan_round
from fedsim.strategies.peers.shares import describe_favoring_graph

InitialModels = Callable[[int], ArrayRecord]
ISOLATION_ROUNDS = 10
"""The mean of `isolated_fraction` is judged once it covers this many rounds, and after the last round."""


@dataclass(frozen=True)
class DeployedGossipState:
    """The rule's state, the sum of `isolated_fraction`, the number of rounds that have one, and who has trained.

    A server cannot know that a node has left for good, so every client that has trained is active.
    """

    gossip: GossipState
    isolated_sum: float = 0.0
    training_rounds: int = 0
    has_trained: Mask | None = None


class ServerAppGossip(DeployedStrategy):
    """A Flower strategy that runs gossip and returns the mean model. Create it with `fedsim.flower.strategy`."""

    rule: Gossip
    _stored: ClientModels
    _plan: RoundPlan
    # Each further request can reveal another failure.
    _max_further_requests = 4

    def __init__(
        self,
        rule: Gossip,
        population: Population,
        sampler: Sampler,
        evaluation: FedAvg,
        *,
        world: EnvironmentInfo,
        initial_models: InitialModels | None = None,
        **options: Any,
    ) -> None:
        super().__init__(rule, population, sampler, evaluation, **options)
        self._world = world
        self._initial_models = initial_models
        self._starts: dict[int, ClientModel] = {}
        """The model from which each present client must train under `_plan`."""
        self._sent: dict[int, ClientModel] = {}
        """The model that each node has received in this round."""

    def client_arrays(self, client: int) -> ArrayRecord:
        """Return a client's own model after the latest round."""
        if self.state is None or client not in range(self.population.num_clients):
            text = f"the clients 0 to {self.population.num_clients - 1} have one once training has begun"
            raise ScenarioError(f"client: {client!r} has no model; {text}")
        return self._stored.models[client].to_record()

    def _initialize(self, arrays: ArrayRecord) -> ArrayRecord:
        self._stored = ClientModels(ClientModel.read(self._model, arrays), self.population.num_clients)
        if self._initial_models is not None:
            for client in range(self.population.num_clients):
                self._stored.set_initial(client, self._initial_models(client))
        self._set_state(DeployedGossipState(self.rule.start(self._world)))
        return self._model.to_record(self._state.params)

    @property
    def _unequal_weights(self) -> Vector | None:
        return self.population.weights if np.ptp(self.population.weights) else None

    def _set_state(self, state: DeployedGossipState) -> None:
        weights = self._unequal_weights
        counted = select_counted(self.rule, state.has_trained, self.population.weights)
        mean = self._stored.compute_mean(np.where(counted, 1.0 if weights is None else weights, 0.0))
        self._model.kept = mean.flat.kept
        self.state = ServerState(mean.params, state, None)

    def _prepare_folder(self, deployment: Deployment) -> None:
        if deployment.is_new:
            deployment.begin(self._stored.export_initial())
        else:
            deployment.load_initial(self._stored.restore_initial)
        if isinstance(self.rule.topology, EdgeList) and self.rule.topology.path is not None:
            deployment.save_graph(list_edges(self.rule.topology, self._world))

    def _adopt(self, arrays: ArrayRecord) -> None:
        if not np.array_equal(ClientModel.read(self._model, arrays).params, self._state.params):
            raise ScenarioError(
                "arrays: differ from the mean model that gossip returned, but clients train their own models, so the "
                "change would be lost; pass the mean model back unchanged"
            )

    def _check_noise(self, noise: NoiseWrapper, round: int) -> None:
        noise.refuse("their neighbors receive their models without the noise")

    def _plan_for(self, nodes: Iterable[int]) -> list[int]:
        """Plan the round for the sampled clients of these nodes. Return the nodes that trained from a wrong model."""
        exchange = self._exchange
        models = self._stored.models
        places = {node: self._roster.get_place(node) for node in nodes}
        clients = {node: place for node, place in places.items() if place is not None and place in exchange.sampled}
        present = np.array(sorted(set(clients.values())), np.int64)
        self._plan = plan_round(self.rule, self._state.rule.gossip, self._world, exchange.round, present)
        sources = dict(zip(self._plan.pulls.receivers.tolist(), self._plan.pulls.senders.tolist(), strict=True))
        self._starts = {client: models[sources.get(client, client)] for client in present.tolist()}
        delivered = clients.keys() & exchange.updates.keys()
        return [node for node in delivered if self._sent[node] is not self._starts[clients[node]]]

    def _ask_remaining_nodes(self) -> list[Message]:
        exchange = self._exchange
        for node in self._plan_for(self._roster.list_recipients(exchange.sampled) - exchange.problems.keys()):
            del exchange.updates[node]
        return super()._ask_remaining_nodes()

    def _address(self, node: int) -> tuple[RecordDict, Collection[int]]:
        place = self._roster.get_place(node)
        self._sent[node] = model = self._stored.common if place is None else self._starts[place]
        content = RecordDict({**self._exchange.content, "arrays": model.to_record()})
        return content, {client for client, start in self._starts.items() if start is model}

    def _read_update(self, node: int, content: RecordDict) -> ClientUpdate:
        model = self._sent[node]
        return model.flat.read_update(content, model.params, np.empty_like(model.params[: model.flat.layout.size]))

    def _collect(self, replies: Iterable[Message]) -> None:
        super()._collect(replies)
        exchange = self._exchange
        cause = "only the strategy's own `start` asks again" if self._send is None else "nodes kept failing"
        while misled := self._plan_for(exchange.updates):
            for node in misled:
                del exchange.updates[node]
                exchange.problems[node] = f"the replies show that it needs another model than it was sent, and {cause}"
        self._sent = {}

    def _aggregate(self, round: int, updates: Mapping[int, ClientUpdate]) -> RoundResult:
        before = self._state
        clients = self._cohort
        weights = self._unequal_weights
        weights = None if weights is None else weights * len(weights)
        gossip, exchange = plan_merge(self.rule, self._plan, self._world, clients, weights)
        values = {"messages_delivered": float(exchange.delivered), "messages_dropped": float(exchange.dropped)}
        if updates:
            values |= self._merge(exchange.rows, updates)
            values[ISOLATED_FRACTION] = compute_isolated_fraction(exchange, clients)
        isolated_sum = before.rule.isolated_sum + values.get(ISOLATED_FRACTION, 0.0)
        training_rounds = before.rule.training_rounds + bool(updates)
        has_trained = mark_trained(before.rule.has_trained, clients, round, self.population.num_clients)
        self._set_state(DeployedGossipState(gossip, isolated_sum, training_rounds, has_trained))
        self._warn_about_mixing(round)
        if self._reporter is not None:
            counted = select_counted(self.rule, has_trained, self.population.weights)
            values["consensus_distance"] = self._stored.compute_consensus_distance(self._state.params, counted)
        cohort = Cohort(round, clients)
        return RoundResult(
            invited=cohort,
            cohort=cohort,
            previous_rule_state=before.rule,
            update=np.subtract(self._state.params, before.params, dtype=np.float64)[: self._model.layout.size],
            cohort_sum=None,
            replies=(),
            diagnostics=Diagnostics(values),
        )

    def _merge(self, rows: SparseMixingMatrix, updates: Mapping[int, ClientUpdate]) -> dict[str, float]:
        """Replace the participants' models, and return the mean correction factors."""
        common = self._stored.common
        models = self._stored.models
        tensors = ParameterTensorSlices.from_layout(self._model.layout, self.rule.tensors)
        trained = np.stack([self._starts[client].add(update) for client, update in updates.items()])
        integers = [update.integers for update in updates.values()]
        moments = compute_tensor_means_and_variances(trained, tensors)
        for k in np.flatnonzero(~np.isin(self._cohort, rows.clients)):
            models[self._cohort[k]] = common.with_values(trained[k], [integers[k]], np.ones(1))
        merged = np.empty_like(trained[:1])
        factors = []
        average = find_custom_average(self.rule)
        for client, (first, end) in zip(rows.clients.tolist(), pairwise(rows.starts), strict=True):
            senders = self._cohort.searchsorted(rows.senders[first:end])
            own = int(rows.senders[first:end].searchsorted(client))
            key = self._world.seed, self._plan.round, client
            row = ModelAveragingInputs(
                models=[trained[k] for k in senders],
                means=moments.means[senders],
                variances=moments.variances[senders],
                weights=rows.weights[first:end],
                variance_weights=rows.targets[first:end],
                custom_average=None if average is None else average.bind(self._model.layout.size, own, key),
            )
            factors.append(merge([row], merged, tensors, correct=self.rule.correction == "variance").factors[0])
            models[client] = common.with_values(merged[0], [integers[k] for k in senders], row.weights)
        if not factors or not self.rule.track_variance:
            return {}
        means = np.mean(factors, axis=0).tolist()
        return {f"correction_factor.{name}": mean for name, mean in zip(tensors.names, means, strict=True)}

    def _warn_about_mixing(self, round: int) -> None:
        state = self._state.rule
        weights = self.population.weights
        if round == 1 and (text := describe_favoring_graph(self.rule, self._world, weights)):
            self._warn(text)
        if round == self._last_round and (text := describe_inactive(self.rule, state.has_trained, weights)):
            self._warn(text)
        if state.training_rounds >= (1 if round == self._last_round else ISOLATION_ROUNDS):
            text = describe_isolation(self.rule, state.isolated_sum / state.training_rounds)
            if text is not None and self._is_first_warning(ISOLATED_FRACTION):
                self._warn(text)
