"""Which of gossip's messages are sent, lost, delayed and merged in a round."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedsim.core import rng
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.graph import Graph
from fedsim.strategies.peers.asynchronous_gossip import AsynchronousGossip, PendingMessages
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix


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
    pulls : the edges over which a model was copied before training. They count as attempted and delivered.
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
    pulls: Graph

    def add_pulls(self, pulls: Graph) -> GossipExchangeResult:
        count = len(pulls.senders)
        return replace(self, pulls=pulls, attempted=self.attempted + count, delivered=self.delivered + count)


def drop_edges(graph: Graph, fraction: float, seed: int, round: int) -> Graph:
    """Remove each edge with the probability `fraction`."""
    if fraction == 0:
        return graph
    # Both arcs of an edge get the same random number.
    one = np.minimum(graph.senders, graph.receivers)
    other = np.maximum(graph.senders, graph.receivers)
    return graph.select_edges(
        rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.edges", round), one, other) >= fraction
    )


def post_messages(
    graph: Graph, network: AsynchronousGossip | None, seed: int, round: int, client_weights: Vector | None
) -> PendingMessages:
    """Draw each edge's delay, and leave out the lost messages."""
    senders = graph.senders
    receivers = graph.receivers
    sent = np.full(len(senders), round, np.int64)
    # Each message carries its sender's out-degree, because the graph can change before the message is merged.
    degrees = np.bincount(senders, None if client_weights is None else client_weights[receivers], graph.num_clients)
    if network is None:
        return PendingMessages(senders, receivers, sent, sent, degrees[senders])
    arrival = sent + network.delay.draw(seed, round, senders, receivers)
    lost = rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.loss", round), senders, receivers) < network.loss
    return PendingMessages(senders, receivers, sent, arrival, degrees[senders]).select(np.flatnonzero(~lost))


def split_ready_messages(
    pending: PendingMessages, network: AsynchronousGossip | None, round: int, present: Ids, num_clients: int
) -> tuple[PendingMessages, PendingMessages]:
    """Return the messages whose receiver is present and has a full buffer, and the rest."""
    arrived = pending.arrival <= round
    can_merge = np.zeros(num_clients, bool)
    can_merge[present] = True
    if network is not None:
        can_merge &= np.bincount(pending.receivers[arrived], minlength=num_clients) >= network.buffer
    ready = arrived & can_merge[pending.receivers]
    return pending.select(np.flatnonzero(ready)), pending.select(np.flatnonzero(~ready))


def keep_newest(pending: PendingMessages, limit: int, round: int) -> PendingMessages:
    """Keep the messages in flight, and the `limit` that were sent last among those that wait at each client."""
    arrived = np.flatnonzero(pending.arrival <= round)
    arrived = arrived[np.lexsort((-pending.sent[arrived], pending.receivers[arrived]))]
    receivers = pending.receivers[arrived]
    rank = np.arange(len(arrived)) - receivers.searchsorted(receivers)
    return pending.select(np.delete(np.arange(len(pending)), arrived[rank >= limit]))


def drop_unread(pending: PendingMessages, last_rounds: Vector, round: int) -> PendingMessages:
    """Drop the messages that wait at a client that will never be present again."""
    return pending.select(np.flatnonzero((pending.arrival > round) | (last_rounds[pending.receivers] > round)))


def describe_exchange(
    rows: SparseMixingMatrix, attempted: int, live: Graph, pending: PendingMessages, rest: PendingMessages, round: int
) -> GossipExchangeResult:
    """Count the messages. `pending` has all before the merge, and `rest` those left after it."""
    arriving = pending.arrival == round
    edges = Graph(live.num_clients, pending.receivers, pending.senders)
    return GossipExchangeResult(
        rows=rows,
        delayed=rest.select(np.flatnonzero(rest.sent == round)),
        attempted=attempted,
        dropped=attempted - int(np.count_nonzero(pending.sent == round)),
        delivered=int(np.count_nonzero(arriving)),
        in_flight=int(np.count_nonzero(pending.arrival > round)),
        live=live,
        arrived=edges.select_edges(arriving),
        awaited=edges.select_edges(arriving & (pending.sent == round)),
        pulls=Graph.empty(live.num_clients),
    )
