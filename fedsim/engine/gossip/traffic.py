"""The bytes and the simulated time of a gossip round.

Each neighbor gets its own message: the vectors, the shared buffers, two numbers per corrected tensor, and with
`balance` the sender's weight. Client i sends U_i bytes and receives D_i:

    it has sent at   s_i = steps / steps_per_s + U_i / up
    it ends at       max(s_i, s_j of the neighbors that send to it) + D_i / down

Pulled models are messages of the same size. They are exchanged first, by the same formulas without steps, and each
client begins to train when it ends that exchange.

With a codec, a receiver also needs the sender's messages that it missed. It gets those, or the public copy whole if
that is smaller.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.graph import Graph
from fedsim.participation.simulator import ParticipationSimulator, RoundAttendance
from fedsim.strategies.peers.exchange import GossipExchangeResult

MOMENT_BYTES = 16
"""The mean and the variance of one tensor."""
WEIGHT_BYTES = 8


@dataclass(frozen=True)
class MessageCounts:
    """How many compressed messages each client has encoded, and how many of them each receiver has.

    Attributes
    ----------
    encoded : (N,) the number of each client's messages.
    pairs : sender * N + receiver, ascending. A pair that is not listed has missed all messages, or too many to matter.
    received : the number of the sender's messages that the receiver of each pair has.
    """

    encoded: Ids
    pairs: Ids
    received: Ids

    @staticmethod
    def create(num_clients: int) -> MessageCounts:
        """Return the counts before round 1."""
        return MessageCounts(np.zeros(num_clients, np.int64), np.zeros(0, np.int64), np.zeros(0, np.int64))

    def count_missed(self, live: Graph) -> Ids:
        """Return for each edge how many of the sender's earlier messages the receiver lacks."""
        pairs = live.senders * len(self.encoded) + live.receivers
        missed = self.encoded[live.senders]
        known = np.isin(pairs, self.pairs)
        missed[known] -= self.received[self.pairs.searchsorted(pairs[known])]
        return missed

    def add_round(self, live: Graph, limit: int) -> MessageCounts:
        """Return the counts after a round. A pair is forgotten once it has missed `limit` messages."""
        encoded = self.encoded.copy()
        encoded[np.union1d(live.senders, live.receivers)] += 1
        # `np.unique` keeps the first occurrence, which is this round's.
        pairs = np.concatenate([live.senders * len(encoded) + live.receivers, self.pairs])
        pairs, first = np.unique(pairs, return_index=True)
        received = np.concatenate([encoded[live.senders], self.received])[first]
        kept = encoded[pairs // len(encoded)] - received < limit
        return MessageCounts(encoded, pairs[kept], received[kept])


@dataclass(frozen=True)
class MessageSizes:
    """The bytes of the parts of a message.

    Attributes
    ----------
    whole, compressed : the message's vectors without and with the codec.
    fixed : the buffers, the statistics of the corrected tensors, and the weight of `balance`.
    """

    whole: int
    compressed: int
    fixed: int

    @property
    def usual(self) -> int:
        """The size of a message whose receiver has missed none."""
        return min(self.compressed, self.whole) + self.fixed

    @property
    def pulled(self) -> float:
        return float(self.whole + self.fixed)

    @property
    def depend_on_history(self) -> bool:
        """Whether missed messages make a message larger."""
        return 0 < self.compressed < self.whole


def count_bytes(
    sizes: MessageSizes, counts: MessageCounts | None, exchange: GossipExchangeResult
) -> tuple[Vector, Vector, MessageCounts | None]:
    """Return U (N,), D (N,) and the next message counts. U and D include the pulled models."""
    live = exchange.live
    pulls = exchange.pulls
    if counts is None:
        size = np.float64(sizes.usual)
        sent = size * live.out_degrees + sizes.pulled * pulls.out_degrees
        return sent, size * exchange.arrived.in_degrees + sizes.pulled * pulls.in_degrees, None
    # A codec excludes pulls and requires synchronous rounds, in which every message arrives at once.
    by_edge = np.minimum((counts.count_missed(live) + 1) * sizes.compressed, sizes.whole) + sizes.fixed
    up, down = (np.bincount(ends, by_edge, live.num_clients) for ends in (live.senders, live.receivers))
    return up.astype(float), down.astype(float), counts.add_round(live, -(-sizes.whole // sizes.compressed))


def compute_round_seconds(
    environment: ParticipationSimulator,
    attendance: RoundAttendance,
    trained: Ids,
    exchange: GossipExchangeResult,
    sizes: MessageSizes,
    sent: Vector,
    received: Vector,
) -> float:
    """Return the simulated duration of a round, given the bytes from `count_bytes`."""
    clock = environment.clock
    arrivals = attendance.arrivals
    if clock is None or arrivals is None:
        return 0.0
    round = attendance.round
    pulls = exchange.pulls
    ends = np.zeros(len(sent))

    def add_exchange(senders: Ids, steps: Ids | int, awaited: Graph, up: Vector, down: Vector) -> None:
        ends[senders] += clock.compute_completion_seconds(round, senders, steps, 0, up[senders])
        np.maximum.at(ends, awaited.receivers, ends[awaited.senders])
        receivers = np.flatnonzero(down)
        ends[receivers] += clock.compute_completion_seconds(round, receivers, 0, down[receivers], 0)

    offered = np.float64(sizes.pulled) * pulls.out_degrees
    pulled = np.float64(sizes.pulled) * pulls.in_degrees
    add_exchange(np.unique(pulls.senders), 0, pulls, offered, pulled)
    steps = environment.count_gradients(round, trained)
    add_exchange(trained, steps, exchange.awaited, sent - offered, received - pulled)
    return max(float(ends.max()), (clock.deadline_s or 0.0) if len(arrivals.late) else 0.0)
