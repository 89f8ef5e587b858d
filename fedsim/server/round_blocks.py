"""Rounds that hosts cannot share: a whole block of them is played on one host, for one message.

A token that walks has one client train at a time, and the next one starts from what it left. The host plays the
server's part too, on a copy of the strategy, and replies with what the nodes sent in each round. The driver goes
through the same rounds with these replies, so that records, checkpoints and bits are those of rounds played singly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any, ClassVar

from flwr.app import Message, RecordDict

from fedsim.backends.grid import Collected, NodeGrid
from fedsim.backends.hosted_grid import HostedGrid
from fedsim.clients.node import Node
from fedsim.core import Reply
from fedsim.server.strategy import RuleStrategy

FIRST, MOST_ROUNDS, MOST_BYTES = 16, 1024, 8 << 20
"""Rounds of the first block, of any, and what the replies of one may take."""
BLOCK_S = 0.5
"""A block is as long as takes about this time: who interrupts the run waits for its end. It changes no bit."""


@dataclass(frozen=True)
class Played:
    """What a round came to: the replies, nodes ascending, and the seconds it took."""

    replies: Sequence[Reply]
    seconds: float


def play(node: Node, strategy: RuleStrategy, first: int, last: int) -> list[Played]:
    """Play rounds `first` to `last` where a node lives."""
    nodes, found = {node.index: node}, []
    for round in range(first, last + 1):
        began, replies = perf_counter(), []
        for index, task in strategy.tasks(round).items():
            # the token may come to a client of any node; the others are made as they are needed
            nodes[index] = nodes.get(index) or node.beside(index)
            replies.append(nodes[index].train(task))
        strategy.conclude(round, replies)  # moves this copy alone; the driver concludes the same round itself
        found.append(Played(replies, perf_counter() - began))
    return found


class AheadGrid(NodeGrid):
    """A grid with hosts, of which one plays blocks of rounds; all else is asked of the grid itself."""

    near: ClassVar[bool] = True

    def __init__(self, hosts: HostedGrid, strategy: RuleStrategy, rounds: int, size: int) -> None:
        super().__init__(hosts.num_nodes, hosts.notice)
        self._hosts, self._strategy, self._rounds = hosts, strategy, rounds
        self._most = max(1, min(MOST_ROUNDS, MOST_BYTES // (8 * size)))  # a reply holds at least one sum, in float64
        self._block = min(FIRST, self._most)
        self.served = {"host-0": [*range(hosts.num_nodes)]}
        self._played: dict[int, Played] = {}

    def deliver(self, work: Any) -> Any:
        """Leave tasks as they are: they are done with those of the rounds behind them."""
        return work

    def collect(self, sent: Any) -> Collected:
        """Return a round's replies; where it has not been played, have it played with the rest of a block."""
        if not sent:
            return Collected()
        round = next(iter(sent.values())).round
        if round not in self._played:
            last = min(round + self._block - 1, self._rounds)
            (played,) = self._hosts.each("lend", {0: (play, self._strategy, round, last)}).values()
            self._played = dict(enumerate(played, round))
            each_s = max(1e-9, sum(one.seconds for one in played) / len(played))
            self._block = max(1, min(self._most, int(BLOCK_S / each_s)))
        done = self._played.pop(round)
        return Collected(done.replies, {"host-0": done.seconds})

    def submit(self, batch: dict[str, Message]) -> None:
        """Send messages to the hosts."""
        self._hosts.submit(batch)

    def gather(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Return what the hosts replied to messages."""
        return self._hosts.gather(message_ids)

    def each(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call the nodes where they are."""
        return self._hosts.each(method, arguments)

    def one_node_per_host(self) -> list[int]:
        """Return the first node of each host."""
        return self._hosts.one_node_per_host()

    def replace_lost(self) -> None:
        """Replace lost hosts, and forget what was played ahead."""
        self._played = {}  # they began at a state that the run has left
        self._hosts.replace_lost()

    def hurry(self, limit_s: float) -> None:
        """Wait no longer than this for any host from here on."""
        self._hosts.hurry(limit_s)

    def describe(self) -> dict[str, Any]:
        """Return what the hosts say."""
        return self._hosts.describe()

    def close(self) -> None:
        """Leave the hosts to who opened them."""
