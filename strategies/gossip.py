"""Gossip: decentralized training, in which clients average their models with their neighbors, without a server.

Tian, Al-Ars, Kitsak and Hofstee, "Vanishing variance problem in fully decentralized neural-network systems", arXiv
2404.04616. The authors' simulators are the reference for details that the abstract leaves open. In each round, every
available client trains its own model x_i and then merges, using the mixing weights m_ij of that round's graph:

    xbar = sum_j m_ij x_j, including j = i                   correction: none
    (xbar - mean(xbar)) sqrt(s2 / var(xbar)) + mean(xbar)    correction: variance, for each tensor separately
    with s2 = sum_j m_ij var(x_j)                            target: all; or over the neighbors, or var(x_i) alone

The mean and variance are over a tensor's entries. Averaging N uncorrelated models divides that variance by N, which
destroys the initialization of a deep network. The variance correction restores it. Its factor tends to 1 as the models
align, so it needs no schedule.

An absent client neither trains nor merges. A client that receives no model keeps its own. Absent clients and dropped
edges leave a smaller graph, whose weights are recomputed. On undirected graphs, Metropolis-Hastings weights stay doubly
stochastic.

With a codec Q (CHOCO-SGD, arXiv 1902.00340), each client has a public copy h_i, at first its initial model. For the
trained model y_i:

    h_i += Q(y_i - h_i), then xbar = y_i + sum_j m_ij (h_j - h_i)

`peers/mixing_matrix.py` defines m_ij, and `peers/gradient_tracking.py` the option `tracking`.

The coordinating process keeps the messages in flight and the clients' clocks. The clients hold their models, their
momentum and the models that they have received.

Departures from the paper: the mixing weights, the variance target and the corrected tensors are options.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Le

from fedsim.core import ClientHooks, EnvironmentInfo, PeerRule, ScenarioError, rng
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.config.serialization import ADDED_LATER
from fedsim.core.contracts import Ids, Vector
from fedsim.core.state_serialization import SAVED_AS
from fedsim.graphs.graph import Graph
from fedsim.graphs.topology import AnyTopology, EdgeList, OnePeerExponential, Ring
from fedsim.strategies.peers import mixing_matrix
from fedsim.strategies.peers.asynchronous_gossip import AsynchronousGossip, ClientTrainingSchedule, PendingMessages
from fedsim.strategies.peers.gradient_tracking import TrackGradients
from fedsim.strategies.peers.mixing_matrix import MixingMethod, SparseMixingMatrix, VarianceTarget

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "plain": {"correction": "none"},
    "corrected": {"correction": "variance"},
    "tian2024": {"correction": "variance", "self_weight": 0.5, "target": "neighbours"},
}


@dataclass(frozen=True)
class GossipState:
    """The messages that wait to be merged, and when each client trains next."""

    pending: PendingMessages = field(metadata={SAVED_AS: "mail"})
    clocks: ClientTrainingSchedule


@dataclass(frozen=True)
class GossipExchangeResult:
    """What each client merges in a round, and the counts of messages.

    Attributes
    ----------
    rows : the models that each client merges, with their weights.
    delayed : this round's messages that are merged in a later round. The receivers must store their models.
    attempted, dropped, delivered, in_flight : message counts. They satisfy attempted + the previous round's in_flight =
        dropped + delivered + in_flight.
    live : the edges over which a message is sent, even if it is then lost.
    arrived : one edge for each message that arrives in this round.
    awaited : those of them that were also sent in this round.
    """

    rows: SparseMixingMatrix
    delayed: PendingMessages
    attempted: int
    dropped: int
    delivered: int
    in_flight: int
    live: Graph
    arrived: Graph
    awaited: Graph


@dataclass(frozen=True, kw_only=True)
class Gossip(TracksExplicitKeys, PeerRule):
    """Gossip: average models with neighbors, without a server, with optional variance correction (Tian et al. 2024).

    >>> rule = Gossip(preset="tian2024")
    >>> rule.correction, rule.self_weight, rule.target
    ('variance', 0.5, 'neighbours')
    >>> world = EnvironmentInfo(seed=1, num_clients=4)
    >>> clients = np.arange(4)
    >>> state, exchange = rule.exchange_messages(rule.start(world), world, 1, clients, clients)
    >>> exchange.rows.to_dense(4)[0].tolist(), exchange.attempted
    ([0.5, 0.25, 0.0, 0.25], 8)
    """

    privacy_kinds = ("dp_sgd", "local")
    lacks: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("server_model", "single_rule", "linear_aggregation"), "is a gossip strategy, which has no server"
    )

    name: Literal["gossip"] = "gossip"
    preset: Literal["plain", "corrected", "tian2024"] | None = None
    """A named combination of correction, self_weight and target. Options that you set explicitly override it."""
    topology: AnyTopology = field(default_factory=Ring)
    """The communication graph."""
    mixing: MixingMethod = "metropolis"
    """Mixing weights: Metropolis-Hastings, or the weighted mean of the client and its neighbors."""
    self_weight: Annotated[float, Ge(0), Le(1)] | None = None
    """The weight of a client's own model; the neighbors share the rest by their weights. null uses `mixing`."""
    correction: Literal["none", "variance"] = "none"
    """Whether to restore the variance that averaging removes from each tensor."""
    target: VarianceTarget = "all"
    """The variance to restore: the weighted mean over all merged models, over the neighbors only, or the client's own.
    """
    tensors: Literal["weights", "all"] = "weights"
    """The tensors to correct and measure: those with two or more dimensions, or all. The rest are only averaged."""
    initialisation: Literal["independent", "common"] = "independent"
    """Whether each client has its own random initialization or all share one."""
    edge_drop_fraction: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that an edge is down in a round, in both directions."""
    allow_disconnected: bool = False
    """Whether to accept a disconnected graph."""
    asynchronous: AsynchronousGossip | None = None
    """Training intervals, message delays, message loss and buffers; null means synchronous rounds."""
    evaluate_nodes: Annotated[int, Ge(1)] | None = None
    """Evaluate the models of only this many clients, sampled for each evaluation; null evaluates all."""
    spectral_window: Annotated[int, Ge(1)] = 10
    """The number of rounds over which the spectral gap is measured."""
    track_variance: bool = True
    """Whether to measure variances and correction factors in every round. With `correction: variance` it costs little.
    """
    consensus_lr: Annotated[float, Gt(0), Le(1)] = field(default=1.0, metadata=ADDED_LATER)
    """A factor for the neighbors' mixing weights. With a lossy codec it must be small, such as 0.2 for top-10 %."""
    tracking: bool = field(default=False, metadata=ADDED_LATER)
    """Whether clients correct their drift by gradient tracking (K-GT), which doubles the vectors in a message."""

    def __post_init__(self) -> None:
        for key, value in self.preset_values.items():
            # An explicit value overrides the preset, even if it equals the default.
            if not self.was_key_set_by_user(key):
                object.__setattr__(self, key, value)

    @property
    def preset_values(self) -> Mapping[str, Any]:
        return PRESETS.get(self.preset or "", {})

    @property
    def needs(self) -> tuple[str, ...]:
        return ("rounds", "own_engine", "gradients") if self.tracking else ("rounds", "own_engine")

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        return (TrackGradients(),) if self.tracking else ()

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject the options under which the corrections of `tracking` would not cancel."""
        conflicts = {
            "mixing": self.mixing != "metropolis",
            "self_weight": self.self_weight is not None,
            "asynchronous": self.asynchronous is not None,
            "topology": isinstance(self.topology, OnePeerExponential),
        }
        text = "needs synchronous Metropolis weights on an undirected graph, so that the clients' corrections cancel"
        for key, conflicts_with_tracking in conflicts.items():
            if self.tracking and conflicts_with_tracking:
                yield key, f"`tracking` {text}; change this key, or turn tracking off"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        problems = list(self.topology.find_problems_in(world))
        yield from ((f"topology.{key}".rstrip("."), message) for key, message in problems)
        if not problems and isinstance(self.topology, EdgeList):
            try:
                self.get_graph(world, 1)
            except ScenarioError as error:
                yield "topology", str(error).removeprefix("strategy.topology: ")

    def get_graph(self, world: EnvironmentInfo, round: int) -> Graph:
        """Return a round's graph over all clients. Raise ScenarioError if it is disconnected."""
        try:
            return self.topology.get_graph(world, round, allow_disconnected=self.allow_disconnected)
        except ScenarioError as error:
            raise ScenarioError(f"strategy.topology: {error}, or set `allow_disconnected: true`") from error

    def start(self, world: EnvironmentInfo) -> GossipState:
        """Check the graph, and start with no message in flight."""
        self.get_graph(world, 1)
        if self.asynchronous is None:
            clocks = ClientTrainingSchedule(np.zeros(0, np.int64), np.zeros(0, np.int64))
        else:
            clocks = self.asynchronous.create_training_schedule(world.seed, world.num_clients)
        return GossipState(PendingMessages.empty(), clocks)

    def select_training_clients(
        self, state: GossipState, world: EnvironmentInfo, round: int, present: Ids
    ) -> tuple[GossipState, Ids]:
        """Return the next state, and the present clients that are due to train."""
        if self.asynchronous is None:
            return state, present
        clocks, due = self.asynchronous.advance_training_schedule(world.seed, state.clocks, round)
        return replace(state, clocks=clocks), np.intersect1d(due, present)

    def exchange_messages(
        self,
        state: GossipState,
        world: EnvironmentInfo,
        round: int,
        present: Ids,
        trained: Ids,
        client_weights: Vector | None = None,
    ) -> tuple[GossipState, GossipExchangeResult]:
        """Send the trained clients' models to their neighbors. Return the next state, and what each client averages.

        `client_weights` (N,) are proportional to a_i. By default they are equal.
        """
        graph = self.get_graph(world, round)
        sending = np.isin(graph.senders, trained)
        if self.asynchronous is None:
            sending &= np.isin(graph.receivers, trained)  # in synchronous rounds, only clients that trained merge
        # Degrees count only the actual senders, which keeps Metropolis-Hastings doubly stochastic.
        graph = graph.select_edges(sending)
        attempted = len(graph.senders)
        graph = graph.select_edges(~self._find_dropped_edges(graph, world.seed, round))
        fresh = self._create_delivered_messages(graph, world.seed, round, client_weights)
        pending = state.pending.concatenate(fresh)
        arrived = pending.arrival <= round
        merging = arrived & self._find_messages_ready_to_average(pending, arrived, world.num_clients, present)
        merged = pending.select(np.flatnonzero(merging))
        rows = mixing_matrix.build_mixing_matrix(
            merged.receivers,
            merged.senders,
            merged.sent,
            merged.out_degrees,
            round,
            method=self.mixing,
            self_weight=self.self_weight,
            target=self.target,
            client_weights=client_weights,
            consensus_lr=self.consensus_lr,
        )
        after = pending.select(np.flatnonzero(~merging))
        before = np.count_nonzero(state.pending.arrival >= round)  # in flight at the start of the round
        arriving = pending.arrival == round
        edges = Graph(world.num_clients, pending.receivers, pending.senders)
        exchange = GossipExchangeResult(
            rows=rows,
            delayed=after.select(np.flatnonzero(after.sent == round)),
            attempted=attempted,
            dropped=attempted - len(fresh),
            delivered=int(np.count_nonzero(arriving)),
            in_flight=int(np.count_nonzero(pending.arrival > round)),
            live=graph,
            arrived=edges.select_edges(arriving),
            awaited=edges.select_edges(arriving & (pending.sent == round)),
        )
        balance = exchange.dropped + exchange.delivered + exchange.in_flight
        assert attempted + before == balance, (
            "the counts of sent, dropped, delivered and pending messages do not add up"
        )
        return replace(state, pending=after), exchange

    def _find_dropped_edges(self, graph: Graph, seed: int, round: int) -> npt.NDArray[np.bool_]:
        if self.edge_drop_fraction == 0:
            return np.zeros(len(graph.senders), bool)
        # Both arcs of an edge get the same random number.
        one, other = np.minimum(graph.senders, graph.receivers), np.maximum(graph.senders, graph.receivers)
        return rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.edges", round), one, other) < self.edge_drop_fraction

    def _create_delivered_messages(
        self, graph: Graph, seed: int, round: int, client_weights: Vector | None
    ) -> PendingMessages:
        """Draw each edge's delay, and leave out the lost messages."""
        senders, receivers = graph.senders, graph.receivers
        arrival = np.full(len(senders), round, np.int64)
        lost = np.zeros(len(senders), bool)
        if self.asynchronous is not None:
            arrival = arrival + self.asynchronous.delay.draw(seed, round, senders, receivers)
            lost = (
                rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.loss", round), senders, receivers)
                < self.asynchronous.loss
            )
        # Each message carries its sender's out-degree, because the graph can change before the message is merged.
        degrees = np.bincount(senders, None if client_weights is None else client_weights[receivers], graph.num_clients)
        posted = PendingMessages(senders, receivers, np.full(len(senders), round, np.int64), arrival, degrees[senders])
        return posted.select(np.flatnonzero(~lost))

    def _find_messages_ready_to_average(
        self, pending: PendingMessages, arrived: npt.NDArray[np.bool_], num_clients: int, present: Ids
    ) -> npt.NDArray[np.bool_]:
        """Mark the messages whose receiver is present and has a full buffer."""
        can_merge = np.zeros(num_clients, bool)
        can_merge[present] = True
        if self.asynchronous is not None:
            can_merge &= np.bincount(pending.receivers[arrived], minlength=num_clients) >= self.asynchronous.buffer
        return can_merge[pending.receivers]
