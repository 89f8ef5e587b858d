"""Clustered federated learning: several server models in one Flower strategy.

Each cluster is a separate population with its own `RuleStrategy`, called its adapter here. A node receives one message
for each model that its participants use. This module queries the clients before a round, moves them between clusters,
and combines the clusters' results. The combined model is x = sum_k A_k x_k, where A_k is the total weight of cluster k.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from typing import Any, cast

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid

from fedsim.backends import arrays as records
from fedsim.backends.grid import NodeGrid
from fedsim.clients.sketch import RandomProjection
from fedsim.core import Cohort, Diagnostics, Population, Reply
from fedsim.core.clusters import ClusterRule, Placement, Question
from fedsim.core.coefficients import Coefficients, replace_array
from fedsim.core.contracts import Constant, Ids, Parameters, RuleState, Vector
from fedsim.core.state import SAVED_AS, VariableSizeState, flatten, pack_state, restore
from fedsim.core.sums import DELTA, add_exactly, group_by_node
from fedsim.server.coordinator import AdapterResult, Coordinator, RoundResult, ServerState
from fedsim.server.strategy import RuleStrategy

Adapter = Callable[..., RuleStrategy]
"""A function that creates one cluster's `RuleStrategy`: (rule, population, participation, members=..., pace=...)."""


@dataclass(frozen=True)
class ClusterState(VariableSizeState):
    """The server's state with several models. Checkpoints store the name of this class.

    Attributes
    ----------
    own : the state of the clustering rule.
    of : (N,) the cluster of each client.
    each : the server state of each cluster.
    """

    own: RuleState
    of: Ids
    each: tuple[ServerState, ...]
    strategy: ClusterStrategy = field(repr=False, compare=False, metadata={SAVED_AS: "house"})

    def shaped(self, arrays: Mapping[str, npt.NDArray[Any]]) -> ClusterState:
        """Return a template with the same number of clusters, and the same cluster sizes, as a saved state."""
        # `flatten` names the parts of model k `each.k`.
        count = 1 + max(int(name.split(".")[1]) for name in arrays if name.startswith("each."))
        of, params = arrays["of"], self.each[0].params
        each = (
            self.strategy.create_cluster_strategy(np.flatnonzero(of == model)).begin(params) for model in range(count)
        )
        return replace(self, each=tuple(each))


@dataclass(frozen=True)
class _ClusterRound:
    """One cluster's part of the current round: its members, its `RuleStrategy`, and how many messages it sent."""

    model: int
    members: Ids
    adapter: RuleStrategy
    messages: int


class ClusterStrategy(Coordinator, Constant):
    """Runs a `ClusterRule` as a Flower strategy. It needs a `NodeGrid`, because it calls the nodes directly.

    Parameters
    ----------
    participation : maps a round to the ids of its participants, in ascending order.
    make : creates the adapter of one model.
    first : returns the initial parameters of model k.
    sketch : the random projection with which nodes shorten long vectors.
    """

    def __init__(
        self,
        rule: ClusterRule,
        population: Population,
        participation: Callable[[int], Ids],
        num_nodes: int,
        *,
        make: Adapter,
        first: Callable[[int], Parameters],
        sketch: RandomProjection,
    ) -> None:
        self.rule, self.population, self.participation, self.num_nodes = rule, population, participation, num_nodes
        self._make, self._first, self._sketch = make, first, sketch
        self._clusters: list[_ClusterRound] = []
        self._held: ClusterState | None = None
        self._cohort = Cohort(0, np.zeros(0, np.int64))
        self._spread = 0
        self._shares: frozenset[str] | None = None

    def create_cluster_strategy(self, members: Ids, cohort: Cohort | None = None) -> RuleStrategy:
        """Create the `RuleStrategy` that trains the cluster with the clients `members`."""
        present = np.zeros(0, np.int64) if cohort is None else np.intersect1d(cohort.clients, members)
        here = np.searchsorted(members, present)
        pace = 1.0 if cohort is None else self.rule.pace(cohort.round)
        return self._make(self.rule.rule, self.population.part(members), lambda _: here, members=members, pace=pace)

    def begin(self, params: Parameters) -> ServerState:
        """Initialize and return the state before round 1. All clients start in the first cluster."""
        of = np.zeros(self.population.num_clients, np.int64)
        starts = [params, *(self._first(number) for number in range(1, self.rule.starts))]
        each = tuple(
            self.create_cluster_strategy(np.flatnonzero(of == k)).begin(start) for k, start in enumerate(starts)
        )
        self.state = self._combined_state(ClusterState(self.rule.start(self.population), of, each, self))
        return self.state

    def models(self, state: ServerState) -> tuple[tuple[Parameters, Ids | None], ...]:
        """Return all models, each with the ids of its clients."""
        held: ClusterState = state.rule
        if len(held.each) == 1:
            return ((held.each[0].params, None),)
        return tuple((one.params, np.flatnonzero(held.of == k)) for k, one in enumerate(held.each))

    def memory_means(self, state: ServerState, round: int) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the running means of each cluster."""
        held: ClusterState = state.rule
        for model, one in enumerate(held.each):
            members = np.flatnonzero(held.of == model)
            for name, mean, weights in self.create_cluster_strategy(members).memory_means(one, round):
                yield name, mean, self._expand(members, weights)

    def _expand(self, members: Ids, weights: Vector) -> Vector:
        """Expand the weights of some clients to a vector (N,) that is 0 for the others."""
        found = np.zeros(self.population.num_clients)
        found[members] = weights
        return found

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Query the clients and reassign them if the rule requests it, then return the messages of each cluster."""
        nodes = cast(NodeGrid, grid)
        state = self.state or self.begin(arrays["params"].numpy())
        cohort = Cohort(server_round, self.participation(server_round))
        held: ClusterState = state.rule
        question = self.rule.asks(held.own, cohort)
        self._spread = self._count_extra_models(held, question)
        if question is not None:
            own, placement = self.rule.place(held.own, cohort, self._query_clients(question, held, server_round, nodes))
            held = replace(held, own=own)
            if placement is not None:
                held = self._reassign_clients(held, placement, server_round, nodes)
        self._held, self._cohort, self._clusters = held, cohort, []
        messages: list[Message] = []
        for model, one in enumerate(held.each):
            members = np.flatnonzero(held.of == model)
            if not len(members):
                continue
            adapter = self.create_cluster_strategy(members, cohort)
            adapter.state = one  # Adapters are recreated in each round, because the members can change.
            its = list(adapter.configure_train(server_round, records.record(params=one.params), config, grid))
            self._clusters.append(_ClusterRound(model, members, adapter, len(its)))
            messages += its
        return messages

    def _query_clients(self, question: Question, held: ClusterState, round: int, grid: NodeGrid) -> npt.NDArray[Any]:
        """Return the clients' answers to the rule's question, one row per client."""
        asked = np.arange(len(held.of)) if question.clients is None else question.clients
        if question.what == "losses":
            models = np.stack([one.params for one in held.each])
            return self._collect_client_rows(asked, lambda here: ("losses", models, asked[here]), grid)
        rows = np.zeros((len(asked), self._sketch.width))
        for model, one in enumerate(held.each):
            places = np.flatnonzero(held.of[asked] == model)
            if len(places):
                ask = partial(self._build_training_arguments, one.params, asked[places], round)
                rows[places] = self._collect_client_rows(asked[places], ask, grid)
        return rows

    def _build_training_arguments(self, params: Parameters, clients: Ids, round: int, here: Ids) -> tuple[Any, ...]:
        return "deltas", params, clients[here], round, self._sketch

    def _collect_client_rows(
        self, clients: Ids, ask: Callable[[Ids], tuple[Any, ...]], grid: NodeGrid
    ) -> npt.NDArray[Any]:
        """Call a method on the clients' nodes, and return one row per client."""
        places = dict(group_by_node(clients, self.num_nodes))
        calls = {node: ask(here) for node, here in places.items()}
        answers = grid.call_nodes(next(iter(calls.values()))[0], {node: call[1:] for node, call in calls.items()})
        rows = np.concatenate([answers[node] for node in places])
        found = np.empty_like(rows)
        found[np.concatenate([*places.values()])] = rows  # From the order of nodes to the order of `clients`.
        return found

    def _reassign_clients(self, held: ClusterState, placement: Placement, round: int, grid: NodeGrid) -> ClusterState:
        """Move clients and their per-client state between clusters, and recompute the affected running means.

        The per-client arrays of a state are found by their length, in a state that was built for a model of size 0.
        """
        count = self.population.num_clients
        if self._shares is None:
            bare = flatten(self.create_cluster_strategy(np.arange(count)).begin(np.zeros(0, np.float32)))
            self._shares = frozenset(name for name, one in bare.items() if one.ndim and len(one) == count)
        before = [pack_state(one) for one in held.each]
        kept = {name: np.zeros(count, before[0][name].dtype) for name in self._shares}
        for model, known in enumerate(before):
            for name in self._shares:
                kept[name][held.of == model] = known[name]
        each = []
        for model, origin in enumerate(placement.origins.tolist()):
            members = np.flatnonzero(placement.of == model)
            if np.array_equal(members, np.flatnonzero(held.of == origin)):  # Unchanged members: keep the state as is.
                each.append(held.each[origin])
                continue
            adapter = self.create_cluster_strategy(members)
            theirs = {name: one[members] for name, one in kept.items()}
            moved = restore(adapter.begin(held.each[origin].params), {**before[origin], **theirs})
            each.append(self._recompute_means(adapter, moved, round, grid))
        return replace(held, of=placement.of, each=tuple(each))

    def _recompute_means(self, adapter: RuleStrategy, state: ServerState, round: int, grid: NodeGrid) -> ServerState:
        """Return the state with its running means recomputed from the memories of the cluster's clients."""

        def audit(name: str, shares: Vector) -> Vector:
            return grid.audit(self._expand(adapter.members, shares), name)

        if adapter.correction is not None:
            own = state.correction
            for name, mean in adapter.correction.memory_means(own).items():
                own = replace_array(own, mean, audit(name, adapter.population.weights))
            state = replace(state, correction=adapter.correction.regrouped(own, audit))
        held = adapter.rule.memory_mean(state.rule)
        if held is None:
            return state
        scale = adapter.compute_rescaling(state, round - 1)  # The state still has the previous round's learning rate.
        weights = adapter.population.weights if scale is None else adapter.population.weights * scale
        return replace(state, rule=replace_array(state.rule, held, audit(DELTA, weights)))

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Run `step`, and return the combined model as a Flower record."""
        outcome = self.step(server_round, replies)
        assert self.state is not None, "`step` sets the state"
        return records.record(params=self.state.params), MetricRecord({"cohort_size": len(outcome.cohort)})

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Run the step of each cluster. The replies must be in the order of the messages."""
        assert self._held is not None, "`configure_train` must be called first"
        waiting, found, each = list(replies), [], list(self._held.each)
        assert len(waiting) == sum(turn.messages for turn in self._clusters), "every message has its reply"
        for turn in self._clusters:
            its, waiting = waiting[: turn.messages], waiting[turn.messages :]
            found.append(turn.adapter.step(server_round, its))
            assert turn.adapter.state is not None, "`step` sets the state"
            each[turn.model] = turn.adapter.state
        before, held = self._held, replace(self._held, each=tuple(each))
        self.state = self._combined_state(held)
        vectors = {"cluster": held.of, **self.rule.tells(held.own)}
        alone = len(self._clusters) == 1
        whole = replace(found[0], before=before) if alone else self._combine_results(before, found)
        own = Diagnostics({"num_clusters": float(len(np.unique(held.of)))}, vectors)
        both = Diagnostics({**whole.diagnostics.values, **own.values}, {**whole.diagnostics.vectors, **own.vectors})
        return replace(whole, diagnostics=both, extra_bytes=self._with_extra_models(whole.extra_bytes, self._spread))

    def extra_bytes(self, round: int) -> tuple[int, int] | None:
        """Predict the bytes that each client downloads and uploads in a round besides the model and its update."""
        assert self.state is not None, "`begin` must be called first"
        held: ClusterState = self.state.rule
        spread = self._count_extra_models(held, self.rule.asks(held.own, Cohort(round, np.zeros(1, np.int64))))
        one = self.create_cluster_strategy(np.arange(self.population.num_clients)).extra_bytes(round, held.each[0])
        return self._with_extra_models(one, spread)

    def _count_extra_models(self, held: ClusterState, question: Question | None) -> int:
        """Return how many additional models each client receives in order to compare their losses."""
        return len(held.each) - 1 if question is not None and question.what == "losses" else 0

    def _with_extra_models(self, extra_bytes: tuple[int, int] | None, spread: int) -> tuple[int, int] | None:
        """Add the size of `spread` additional models to the extra bytes sent down."""
        assert self.state is not None, "`begin` must be called first"
        return None if extra_bytes is None else (extra_bytes[0] + spread * self.state.params.nbytes, extra_bytes[1])

    def _combined_state(self, held: ClusterState) -> ServerState:
        """Return the server state whose parameters are the weighted mean of the clusters' models."""
        if len(held.each) == 1:
            return ServerState(held.each[0].params, held, None)
        shares = np.bincount(held.of, self.population.weights, len(held.each))  # A_k (K,)
        mean = sum(share * one.params.astype(np.float64) for share, one in zip(shares, held.each, strict=True))
        return ServerState(np.asarray(mean).astype(np.float32), held, None)

    def _combine_results(self, before: ClusterState, found: Sequence[RoundResult]) -> RoundResult:
        """Combine the clusters' results into the result for the mean model, in which model k has the weight A_k."""
        shares = [float(self.population.weights[turn.members].sum()) for turn in self._clusters]
        replies: tuple[Reply, ...] = tuple(reply for one in found for reply in one.replies)
        ids = [turn.members[one.cohort.clients] for turn, one in zip(self._clusters, found, strict=True)]
        clients = np.concatenate(ids)
        order = np.argsort(clients)
        moved = [share * one.update for share, one in zip(shares, found, strict=True) if one.update is not None]
        sums = [one.cohort_sum for one in found if one.cohort_sum is not None]
        return RoundResult(
            invited=self._cohort,
            cohort=Cohort(self._cohort.round, clients[order], add_exactly(reply.statistics for reply in replies)),
            before=before,
            update=_sum_in_order(moved),
            cohort_sum=_sum_in_order(sums),
            replies=replies,
            failures=tuple(failure for one in found for failure in one.failures),
            used=self._combine_coefficients(shares, found, order),
            diagnostics=self._combine_diagnostics(shares, found),
            extra_bytes=next((one.extra_bytes for one in found if one.extra_bytes is not None), None),
            adapters=_add_adapter_results([one.adapters for one in found if one.adapters is not None]),
        )

    def _combine_coefficients(
        self, shares: Sequence[float], found: Sequence[RoundResult], order: Ids
    ) -> Coefficients | None:
        """Return the coefficients of the mean model's update, sorted by `order`; None if a cluster has none."""
        parts = [one.used for one in found if one.used is not None]
        if len(parts) < len(found):
            return None
        fresh = np.concatenate([share * part.fresh for share, part in zip(shares, parts, strict=True)])[order]
        stale = np.zeros(self.population.num_clients)
        for share, turn, part in zip(shares, self._clusters, parts, strict=True):
            if part.stale is None:
                return Coefficients(fresh)
            stale[turn.members] = share * part.stale
        return Coefficients(fresh, stale)

    def _combine_diagnostics(self, shares: Sequence[float], found: Sequence[RoundResult]) -> Diagnostics:
        """Combine the clusters' diagnostics: numbers as weighted means, per-client vectors into one vector (N,)."""
        names = found[0].diagnostics.values
        values = {
            name: sum(share * one.diagnostics.values[name] for share, one in zip(shares, found, strict=True))
            for name in names
        }
        vectors: dict[str, npt.NDArray[Any]] = {}
        for name, first in found[0].diagnostics.vectors.items():
            vectors[name] = np.zeros(self.population.num_clients, first.dtype)
            for turn, one in zip(self._clusters, found, strict=True):
                vectors[name][turn.members] = one.diagnostics.vectors[name]
        return Diagnostics(values, vectors, found[0].diagnostics.heuristics)


def _add_adapter_results(results: Sequence[AdapterResult]) -> AdapterResult | None:
    """Add up the clusters' aggregation errors. A client may join any cluster, so it fetches the changes of all."""
    return AdapterResult(*map(sum, zip(*map(astuple, results), strict=True))) if results else None


def _sum_in_order(vectors: Sequence[Vector]) -> Vector | None:
    """Add up vectors in order. Return None if there are none."""
    if not vectors:
        return None
    total = np.zeros(len(vectors[0]))
    for one in vectors:
        total += one
    return total
