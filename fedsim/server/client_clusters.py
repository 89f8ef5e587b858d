"""Clustered federated learning: several server models in one Flower strategy.

Each cluster is a separate population with its own `RuleStrategy`. A node receives one message for each model that its
participants use. This module queries the clients before a round, moves them between clusters, and combines the
clusters' results. The combined model is x = sum_k A_k x_k, where A_k is the total weight of cluster k.

A held-out client belongs to no cluster, and the clustering method does not see it. It is evaluated with the model that
has the lowest loss on its training examples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid

from fedsim.backends import flower_arrays as records
from fedsim.backends.grid import NodeGrid
from fedsim.clients.update_random_projection import RandomProjection
from fedsim.core import Cohort, Diagnostics, Population, Reply
from fedsim.core.aggregation_requests import DELTA, group_clients_by_node, sum_statistics_exactly
from fedsim.core.client_clustering import ClusterAssignment, ClusteredStrategy, ClusteringDataRequest
from fedsim.core.contracts import ConstantDuringRun, Ids, Parameters, RuleState, Vector
from fedsim.core.state_serialization import VariableSizeState, flatten_state, pack_state, restore_state
from fedsim.core.update_coefficients import ClientUpdateCoefficients, replace_array_in_state
from fedsim.participation.message_account import RoundMessages
from fedsim.server.base import RoundResult, ServerState, ServerStrategy, StepReport, sum_vectors_in_order
from fedsim.server.held_out_clients import expand_to_all_clients, renumber_cohort
from fedsim.server.strategy import RuleStrategy

StrategyFactory = Callable[..., RuleStrategy]
"""A function that creates the `RuleStrategy` of one cluster. It takes the arguments of that class's constructor."""
NO_CLUSTER = -1


@dataclass(frozen=True)
class ClusterState(VariableSizeState):
    """The server's state in clustered federated learning.

    Attributes
    ----------
    clustering : the state of the clustering method.
    cluster_of : (N,) the cluster of each client, or `NO_CLUSTER` if it is held out.
    server_states : the model and the aggregation state of each cluster.
    """

    clustering: RuleState
    cluster_of: Ids
    server_states: tuple[ServerState, ...]
    strategy: ClusteredFLStrategy = field(repr=False, compare=False)

    def build_placeholder_for_restore(self, arrays: Mapping[str, npt.NDArray[Any]]) -> ClusterState:
        """Return a state with the checkpoint's clusters and their clients, into which `arrays` can be loaded."""
        count = 1 + max(int(name.split(".")[1]) for name in arrays if name.startswith("server_states."))
        cluster_of = arrays["cluster_of"]
        params = self.server_states[0].params
        states = (
            self.strategy.create_strategy_for_cluster(np.flatnonzero(cluster_of == model)).initialize_state(params)
            for model in range(count)
        )
        return replace(self, server_states=tuple(states))


@dataclass(frozen=True)
class _ClientClusterRoundState:
    """One client cluster in the current round of clustered FL: its clients, strategy and number of messages sent."""

    model: int
    members: Ids
    strategy: RuleStrategy
    messages: int


class ClusteredFLStrategy(ServerStrategy, ConstantDuringRun):
    """A Flower strategy for clustered federated learning, which trains one model for each cluster of clients.

    It runs only on fedsim's own back ends, because it calls methods on the nodes instead of using only Flower messages.

    Parameters
    ----------
    rule : the clustering method, such as IFCA.
    population : all clients, with their objective weights.
    participation : maps a round to the ids of its participants, in ascending order.
    num_nodes : the number of nodes. Client i is on node i mod num_nodes.
    create_strategy : creates the strategy that trains one cluster's model.
    create_initial_model : maps the number of a cluster to the initial parameters of its model.
    projection : a random projection that reduces the dimension of the clients' updates before they are clustered.
    compute_losses : maps a model and some held-out clients to their losses.
    num_parameters : the length of a model without its buffers.
    averages_buffers : whether the server's buffers follow those that the clients have trained.
    select : maps a round and each client's cluster to the participants, in place of `participation`.
    """

    def __init__(
        self,
        rule: ClusteredStrategy,
        population: Population,
        participation: Callable[[int], Ids],
        num_nodes: int,
        *,
        create_strategy: StrategyFactory,
        create_initial_model: Callable[[int], Parameters],
        projection: RandomProjection,
        compute_losses: Callable[[Parameters, Ids], Vector],
        num_parameters: int,
        averages_buffers: bool,
        select: Callable[[int, Ids], Ids] | None = None,
    ) -> None:
        self._num_parameters = num_parameters
        self._averages_buffers = averages_buffers
        self._select = select
        self._compute_losses = compute_losses
        self.rule = rule
        self.population = population
        self.participation = participation
        self.num_nodes = num_nodes
        self._create_strategy = create_strategy
        self._create_initial_model = create_initial_model
        self._projection = projection
        self._clusters: list[_ClientClusterRoundState] = []
        self._round_state: ClusterState | None = None
        self._cohort = Cohort(0, np.zeros(0, np.int64))
        self._num_extra_models = 0
        self._per_client_arrays: frozenset[str] | None = None

    def create_strategy_for_cluster(self, members: Ids, cohort: Cohort | None = None) -> RuleStrategy:
        """Create the strategy that trains the model of one cluster of clients. `members` holds the clients' ids."""
        present = np.zeros(0, np.int64) if cohort is None else np.intersect1d(cohort.clients, members)
        indices = np.searchsorted(members, present)
        lr_factor = 1.0 if cohort is None else self.rule.get_server_lr_factor(cohort.round)
        population = self.population.select_clients(members)
        return self._create_strategy(
            self.rule.rule, population, lambda _: indices, client_ids=members, server_lr_factor=lr_factor
        )

    def initialize_state(self, params: Parameters) -> ServerState:
        """Initialize and return the server's state before round 1. All clients start in the first cluster."""
        training = self.population.select_clients(self.population.training_clients)
        cluster_of = expand_to_all_clients(np.zeros(training.num_clients, np.int64), self.population, NO_CLUSTER)
        starts = [params, *(self._create_initial_model(number) for number in range(1, self.rule.num_initial_models))]
        states = tuple(
            self.create_strategy_for_cluster(np.flatnonzero(cluster_of == k)).initialize_state(start)
            for k, start in enumerate(starts)
        )
        self.state = self._average_cluster_models_into_state(
            ClusterState(self.rule.start(training), cluster_of, states, self)
        )
        return self.state

    def export_models(
        self, state: ServerState, name_tensors: Callable[[Parameters], dict[str, Any]]
    ) -> tuple[dict[str, Any], Parameters]:
        """Add each cluster's model, and the cluster of each client, to the mean model."""
        arrays = name_tensors(state.params)
        models = self.list_models(state)
        if len(models) == 1:
            return arrays, state.params
        cluster_of = np.zeros(self.population.num_clients, np.int64)
        for number, (model, members) in enumerate(models):
            arrays |= {f"cluster.{number}.{name}": tensor for name, tensor in name_tensors(model).items()}
            cluster_of[members] = number
        return arrays | {"cluster": cluster_of}, np.stack([model for model, _ in models])

    def list_models(self, state: ServerState) -> tuple[tuple[Parameters, Ids | None], ...]:
        """Return each cluster's model with the ids of its clients. If there is only one cluster, the ids are None."""
        clusters: ClusterState = state.rule
        if len(clusters.server_states) == 1:
            return ((clusters.server_states[0].params, None),)
        model_of = clusters.cluster_of.copy()
        if len(held_out := np.flatnonzero(model_of == NO_CLUSTER)):
            losses = np.stack([self._compute_losses(cluster.params, held_out) for cluster in clusters.server_states])
            model_of[held_out] = np.where(np.isnan(losses), np.inf, losses).argmin(axis=0)
        return tuple(
            (cluster_state.params, np.flatnonzero(model_of == k))
            for k, cluster_state in enumerate(clusters.server_states)
        )

    def list_means_of_stored_client_vectors(
        self, state: ServerState, round: int
    ) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the running means of each cluster."""
        clusters: ClusterState = state.rule
        for model, cluster_state in enumerate(clusters.server_states):
            members = np.flatnonzero(clusters.cluster_of == model)
            for name, mean, weights in self.create_strategy_for_cluster(members).list_means_of_stored_client_vectors(
                cluster_state, round
            ):
                yield name, mean, self._expand_weights_to_all_clients(members, weights)

    def _expand_weights_to_all_clients(self, members: Ids, weights: Vector) -> Vector:
        """Expand the weights of one cluster's clients to a vector over all N clients, with 0 for the other clients."""
        expanded = np.zeros(self.population.num_clients)
        expanded[members] = weights
        return expanded

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Reassign clients to clusters if the clustering method asks for it, and build the training messages."""
        nodes = cast(NodeGrid, grid)
        state = self.state or self.initialize_state(arrays["params"].numpy())
        cohort = Cohort(server_round, self.participation(server_round))
        clusters: ClusterState = state.rule
        renumbered = renumber_cohort(cohort, self.population)
        query = self.rule.request_clustering_data(clusters.clustering, renumbered)
        self._num_extra_models = self._count_extra_model_downloads(clusters, query)
        if query is not None:
            clusters = self._cluster_clients(query, clusters, renumbered, nodes)
        if self._select is not None:
            cohort = Cohort(server_round, self._select(server_round, clusters.cluster_of))
        self._round_state = clusters
        self._cohort = cohort
        self._clusters = []
        messages: list[Message] = []
        for model, cluster_state in enumerate(clusters.server_states):
            members = np.flatnonzero(clusters.cluster_of == model)
            if not len(members):
                continue
            strategy = self.create_strategy_for_cluster(members, cohort)
            strategy.state = cluster_state  # Strategies are recreated in each round, because the members can change.
            cluster_messages = list(
                strategy.configure_train(
                    server_round, records.build_array_record(params=cluster_state.params), config, grid
                )
            )
            self._clusters.append(_ClientClusterRoundState(model, members, strategy, len(cluster_messages)))
            messages += cluster_messages
        return messages

    def _cluster_clients(
        self, query: ClusteringDataRequest, clusters: ClusterState, cohort: Cohort, grid: NodeGrid
    ) -> ClusterState:
        """Ask the clients for their losses or updates, and move them to the clusters that the method chooses."""
        clients = self.population.training_clients
        if query.clients is not None:
            clients = clients[query.clients]
        models = np.stack([cluster_state.params for cluster_state in clusters.server_states])
        origins = clusters.cluster_of[clients]

        def train_into(rows: npt.NDArray[Any], method: str, option: object) -> npt.NDArray[Any]:
            for model, params in enumerate(models):
                positions = np.flatnonzero(origins == model)
                if len(positions):
                    arguments = params, clients[positions], cohort.round, option
                    rows[positions] = self._collect_per_client_vectors(grid, method, *arguments)
            return rows

        changes = None
        if query.kind == "losses":
            answers = self._collect_per_client_vectors(grid, "compute_client_losses", models, clients)
        elif query.kind == "deltas" and query.epochs is None and not query.moves_models:
            answers = train_into(np.zeros((len(clients), self._projection.width)), "project_updates", self._projection)
        else:
            rows = np.zeros((len(clients), models.shape[1]), np.float32)
            answers = changes = train_into(rows, "train_for_clustering", query.epochs)
            if query.kind == "deltas":
                answers = self._projection.apply(changes[:, : self._num_parameters])
        clustering, placement = self.rule.assign_clients(clusters.clustering, cohort, answers)
        clusters = replace(clusters, clustering=clustering)
        if placement is not None:
            clusters = self._reassign_clients(clusters, placement, cohort.round, grid)
        if changes is None or not query.moves_models:
            return clusters
        return self._start_from_members(clusters, clients, [models[origin] for origin in origins], changes)

    def _start_from_members(
        self, clusters: ClusterState, clients: Ids, starts: Sequence[Parameters], changes: Parameters
    ) -> ClusterState:
        """Set each cluster's model to the weighted mean of the models that its members have trained."""
        succeeded = np.isfinite(changes).all(axis=1)
        averaged = slice(None if self._averages_buffers else self._num_parameters)
        states = list(clusters.server_states)
        for model, state in enumerate(states):
            rows = np.flatnonzero(succeeded & (clusters.cluster_of[clients] == model))
            weights = self.population.weights[clients[rows]]
            if not weights.sum():
                continue
            mean = np.zeros(len(state.params))
            for row, share in zip(rows.tolist(), weights / weights.sum(), strict=True):
                mean += share * (starts[row].astype(np.float64) + changes[row])
            params = state.params.copy()
            params[averaged] = mean[averaged]
            states[model] = replace(state, params=params)
        return replace(clusters, server_states=tuple(states))

    def _collect_per_client_vectors(
        self, grid: NodeGrid, method: str, params: Parameters, clients: Ids, *arguments: Any
    ) -> npt.NDArray[Any]:
        """Ask the nodes for `method(params, clients, *arguments)`, and return one row per client."""
        positions = dict(group_clients_by_node(clients, self.num_nodes))
        calls = {node: (params, clients[indices], *arguments) for node, indices in positions.items()}
        answers = grid.call_nodes(method, calls)
        rows = np.concatenate([answers[node] for node in positions])
        sorted_rows = np.empty_like(rows)
        sorted_rows[np.concatenate([*positions.values()])] = rows  # From the order of nodes to the order of `clients`.
        return sorted_rows

    def _reassign_clients(
        self, clusters: ClusterState, placement: ClusterAssignment, round: int, grid: NodeGrid
    ) -> ClusterState:
        """Move clients and their state to their new clusters, and recompute the changed clusters' running means."""
        cluster_of = expand_to_all_clients(placement.client_models, self.population, NO_CLUSTER)
        if self._per_client_arrays is None:
            self._per_client_arrays = self._find_per_client_arrays(clusters.server_states[0].params)
        before = [pack_state(item) for item in clusters.server_states]
        client_arrays = {
            name: np.zeros((len(cluster_of), *before[0][name].shape[1:]), before[0][name].dtype)
            for name in self._per_client_arrays
        }
        for model, arrays in enumerate(before):
            for name in self._per_client_arrays:
                client_arrays[name][clusters.cluster_of == model] = arrays[name]
        states = []
        for model, origin in enumerate(placement.parent_models.tolist()):
            members = np.flatnonzero(cluster_of == model)
            if np.array_equal(
                members, np.flatnonzero(clusters.cluster_of == origin)
            ):  # Unchanged members: keep the state as is.
                states.append(clusters.server_states[origin])
                continue
            strategy = self.create_strategy_for_cluster(members)
            member_arrays = {name: item[members] for name, item in client_arrays.items()}
            moved = restore_state(
                strategy.initialize_state(clusters.server_states[origin].params), {**before[origin], **member_arrays}
            )
            states.append(self._recompute_stored_vector_means(strategy, moved, round, grid))
        return replace(clusters, cluster_of=cluster_of, server_states=tuple(states))

    def _find_per_client_arrays(self, params: Parameters) -> frozenset[str]:
        """Return the names of the arrays in a cluster's state whose length is the number of its clients."""
        training = self.population.training_clients
        names = []
        # One size of cluster is not enough, because the model may have as many parameters.
        for members in (training, training[: max(1, len(training) - 1)]):
            state = flatten_state(self.create_strategy_for_cluster(members).initialize_state(params))
            names.append({name for name, item in state.items() if item.ndim and len(item) == len(members)})
        return frozenset(names[0] & names[1])

    def _recompute_stored_vector_means(
        self, strategy: RuleStrategy, state: ServerState, round: int, grid: NodeGrid
    ) -> ServerState:
        """Recompute a cluster's means of its clients' stored updates or control variates, after its clients changed."""

        def recompute_mean(name: str, shares: Vector) -> Vector:
            return grid.recompute_stored_update_sum(
                self._expand_weights_to_all_clients(strategy.client_ids, shares), name
            )

        if strategy.correction is not None:
            correction_state = state.correction
            for name, mean in strategy.correction.get_stored_vector_means(correction_state).items():
                correction_state = replace_array_in_state(
                    correction_state, mean, recompute_mean(name, strategy.population.weights)
                )
            state = replace(
                state, correction=strategy.correction.update_after_reclustering(correction_state, recompute_mean)
            )
        running_mean = strategy.rule.get_stored_update_mean(state.rule)
        if running_mean is None:
            return state
        scale = strategy.compute_stored_update_lr_scales(
            state, round - 1
        )  # The state still has the previous round's learning rate.
        weights = strategy.population.weights if scale is None else strategy.population.weights * scale
        return replace(state, rule=replace_array_in_state(state.rule, running_mean, recompute_mean(DELTA, weights)))

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Update each cluster's model. The replies must be in the order of the messages that they answer."""
        assert self._round_state is not None, "`configure_train` must be called first"
        remaining = list(replies)
        results = []
        states = list(self._round_state.server_states)
        assert len(remaining) == sum(cluster.messages for cluster in self._clusters), "every message has its reply"
        for cluster in self._clusters:
            cluster_messages = remaining[: cluster.messages]
            remaining = remaining[cluster.messages :]
            results.append(cluster.strategy.step(server_round, cluster_messages))
            assert cluster.strategy.state is not None, "`step` sets the state"
            states[cluster.model] = cluster.strategy.state
        before = self._round_state
        clusters = replace(self._round_state, server_states=tuple(states))
        self.state = self._average_cluster_models_into_state(clusters)
        vectors = {"cluster": clusters.cluster_of, **self.rule.get_cluster_plot_data(clusters.clustering)}
        if "cluster_leaves" in vectors:
            vectors["cluster_leaves"] = self.population.training_clients[vectors["cluster_leaves"]]
        combined = (
            replace(results[0], previous_rule_state=before)
            if len(self._clusters[0].members) == self.population.num_clients
            else self._combine_cluster_results(before, results)
        )
        cluster_diagnostics = Diagnostics({"num_clusters": float(len(self._clusters))}, vectors)
        diagnostics = Diagnostics(
            {**combined.diagnostics.values, **cluster_diagnostics.values},
            {**combined.diagnostics.vectors, **cluster_diagnostics.vectors},
        )
        return replace(
            combined,
            diagnostics=diagnostics,
            messages=self._add_cluster_model_downloads(combined.messages, self._num_extra_models),
        )

    def predict_messages(self, round: int, clients: Ids) -> RoundMessages | None:
        """Return what the server would exchange with each of these clients, or None without communication."""
        assert self.state is not None, "`initialize_state` must be called first"
        clusters: ClusterState = self.state.rule
        cohort = renumber_cohort(Cohort(round, clients), self.population)
        query = self.rule.request_clustering_data(clusters.clustering, cohort)
        # The clients' clusters are not known yet, so one member of any cluster stands for all.
        model = clusters.cluster_of.max()
        strategy = self.create_strategy_for_cluster(np.flatnonzero(clusters.cluster_of == model))
        messages = strategy.predict_messages(round, np.zeros(1, np.int64), clusters.server_states[model])
        return self._add_cluster_model_downloads(messages, self._count_extra_model_downloads(clusters, query))

    def _count_extra_model_downloads(self, clusters: ClusterState, query: ClusteringDataRequest | None) -> int:
        """Return how many models of other clusters each client downloads, to find the cluster with the lowest loss."""
        return len(clusters.server_states) - 1 if query is not None and query.kind == "losses" else 0

    def _add_cluster_model_downloads(self, messages: RoundMessages | None, count: int) -> RoundMessages | None:
        assert self.state is not None, "`initialize_state` must be called first"
        return None if messages is None else messages.add_downloads(*[self.state.params.nbytes] * count)

    def _average_cluster_models_into_state(self, clusters: ClusterState) -> ServerState:
        """Return the server state whose parameters are the weighted mean of the clusters' models."""
        if len(clusters.server_states) == 1:
            return ServerState(clusters.server_states[0].params, clusters, None)
        training = self.population.training_clients
        shares = np.bincount(
            clusters.cluster_of[training], self.population.weights[training], len(clusters.server_states)
        )
        mean = sum(
            share * cluster_state.params.astype(np.float64)
            for share, cluster_state in zip(shares, clusters.server_states, strict=True)
        )
        return ServerState(np.asarray(mean).astype(np.float32), clusters, None)

    def _combine_cluster_results(self, before: ClusterState, results: Sequence[RoundResult]) -> RoundResult:
        """Combine the clusters' round results into one, weighting each cluster by the total weight of its clients."""
        shares = [float(self.population.weights[cluster.members].sum()) for cluster in self._clusters]
        replies: tuple[Reply, ...] = tuple(reply for result in results for reply in result.replies)
        ids = [cluster.members[result.cohort.clients] for cluster, result in zip(self._clusters, results, strict=True)]
        clients = np.concatenate(ids)
        order = np.argsort(clients)
        weighted_updates = [
            share * result.update for share, result in zip(shares, results, strict=True) if result.update is not None
        ]
        sums = [result.cohort_sum * result.cohort_factor for result in results if result.cohort_sum is not None]
        steps = [result.cohort.steps for result in results if result.cohort.steps is not None]
        return RoundResult(
            invited=self._cohort,
            cohort=Cohort(
                self._cohort.round,
                clients[order],
                sum_statistics_exactly(reply.statistics for reply in replies),
                steps=np.concatenate(steps)[order] if steps else None,
            ),
            previous_rule_state=before,
            update=sum_vectors_in_order(weighted_updates),
            cohort_sum=sum_vectors_in_order(sums),
            replies=replies,
            failures=tuple(failure for result in results for failure in result.failures),
            coefficients=self._combine_client_coefficients(shares, results, order),
            diagnostics=self._combine_cluster_metrics(shares, results),
            messages=next((result.messages for result in results if result.messages is not None), None),
            reports=_add_reports(results),
        )

    def _combine_client_coefficients(
        self, shares: Sequence[float], results: Sequence[RoundResult], order: Ids
    ) -> ClientUpdateCoefficients | None:
        """Return the clients' weights in the change of the mean model, or None if a cluster's rule is not linear."""
        parts = [result.coefficients for result in results if result.coefficients is not None]
        if len(parts) < len(results):
            return None
        fresh = np.concatenate([share * part.fresh for share, part in zip(shares, parts, strict=True)])[order]
        stale = np.zeros(self.population.num_clients)
        for share, cluster, part in zip(shares, self._clusters, parts, strict=True):
            if part.stale is None:
                return ClientUpdateCoefficients(fresh)
            stale[cluster.members] = share * part.stale
        return ClientUpdateCoefficients(fresh, stale)

    def _combine_cluster_metrics(self, shares: Sequence[float], results: Sequence[RoundResult]) -> Diagnostics:
        """Average the clusters' scalars by their weights, and join their per-client values."""
        values = {}
        for name in dict.fromkeys(name for result in results for name in result.diagnostics.values):
            reported = [
                (share, result.diagnostics.values[name])
                for share, result in zip(shares, results, strict=True)
                if name in result.diagnostics.values
            ]
            total = 1.0 if len(reported) == len(results) else sum(share for share, _ in reported)
            values[name] = sum(share * value for share, value in reported) / total
        vectors: dict[str, npt.NDArray[Any]] = {}
        for name, first in results[0].diagnostics.vectors.items():
            vectors[name] = np.zeros(self.population.num_clients, first.dtype)
            for cluster, result in zip(self._clusters, results, strict=True):
                vectors[name][cluster.members] = result.diagnostics.vectors[name]
        return Diagnostics(values, vectors, results[0].diagnostics.heuristics)


def _add_reports(results: Sequence[RoundResult]) -> dict[str, StepReport]:
    totals: dict[str, StepReport] = {}
    for result in results:
        for name, report in result.reports.items():
            totals[name] = totals[name] + report if name in totals else report
    return totals
