"""Run a block of sequential rounds on one host, with a single message.

In a random walk, one client trains per round, and the next client starts from its result. Hosts cannot share such
rounds. One host therefore runs many of them on a copy of the strategy, and returns the nodes' replies for each round.
The driver repeats the steps with these replies, so metrics, checkpoints and results are bitwise identical to running
the rounds one by one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any, ClassVar

from flwr.app import Message, RecordDict

from fedsim.backends.grid import CollectedReplies, NodeGrid, SentWork, Work
from fedsim.backends.hosted_grid import HostedGrid
from fedsim.clients.node import Node
from fedsim.core import Reply
from fedsim.server.strategy import RuleStrategy

FIRST, MOST_ROUNDS, MOST_BYTES = 16, 1024, 8 << 20
"""The number of rounds in the first block, and the limits on any block's rounds and on its replies' bytes."""
BLOCK_S = 0.5
"""The target duration of a block. An interrupt waits for the block to end. The length does not affect results."""


@dataclass(frozen=True)
class BlockRound:
    """One round of a block: the replies in ascending order of nodes, and the round's duration."""

    replies: Sequence[Reply]
    seconds: float


def run_block(node: Node, strategy: RuleStrategy, first: int, last: int) -> list[BlockRound]:
    """Run the rounds `first` to `last` on the host of `node`."""
    nodes, found = {node.index: node}, []
    for round in range(first, last + 1):
        began, replies = perf_counter(), []
        for index, task in strategy.choose_tasks(round).items():
            # The walk may reach a client of any node, so other nodes are created on demand.
            nodes[index] = nodes.get(index) or node.get_sibling(index)
            replies.append(nodes[index].train(task))
        strategy.step(round, replies)  # This advances only the host's copy. The driver repeats the step.
        found.append(BlockRound(replies, perf_counter() - began))
    return found


class BlockGrid(NodeGrid):
    """Wraps a grid so that one of its hosts runs blocks of rounds. All other calls go to the wrapped grid."""

    near: ClassVar[bool] = True

    def __init__(self, hosts: HostedGrid, strategy: RuleStrategy, rounds: int, size: int) -> None:
        super().__init__(hosts.num_nodes, hosts.notice)
        self._hosts, self._strategy, self._rounds = hosts, strategy, rounds
        self._most = max(1, min(MOST_ROUNDS, MOST_BYTES // (8 * size)))  # Each reply has a float64 sum.
        self._block = min(FIRST, self._most)
        self.served = {"host-0": [*range(hosts.num_nodes)]}
        self._results: dict[int, BlockRound] = {}

    def send_work(self, work: Work) -> SentWork:
        """Accept a round's tasks. `collect` runs them as part of a block."""
        assert isinstance(work, Mapping), "a `near` grid receives tasks"
        return SentWork(tasks=work)

    def collect(self, sent: SentWork) -> CollectedReplies:
        """Return a round's replies. If no block has covered the round yet, run a new block that starts with it."""
        if not sent.tasks:
            return CollectedReplies()
        round = next(iter(sent.tasks.values())).round
        if round not in self._results:
            last = min(round + self._block - 1, self._rounds)
            (results,) = self._hosts.call_nodes("run_function", {0: (run_block, self._strategy, round, last)}).values()
            self._results = dict(enumerate(results, round))
            each_s = max(1e-9, sum(one.seconds for one in results) / len(results))
            self._block = max(1, min(self._most, int(BLOCK_S / each_s)))
        done = self._results.pop(round)
        return CollectedReplies(done.replies, {"host-0": done.seconds})

    def submit(self, batch: dict[str, Message]) -> None:
        """Send messages to the hosts."""
        self._hosts.submit(batch)

    def gather(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Return the hosts' replies to some messages."""
        return self._hosts.gather(message_ids)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of the nodes on their hosts."""
        return self._hosts.call_nodes(method, arguments)

    def one_node_per_host(self) -> list[int]:
        """Return the first node of each host."""
        return self._hosts.one_node_per_host()

    def replace_lost(self) -> None:
        """Replace the lost hosts, and discard the rounds that were run ahead."""
        self._results = {}  # They started from a state that the rollback discards.
        self._hosts.replace_lost()

    def limit_waiting(self, limit_s: float) -> None:
        """From now on, wait at most `limit_s` seconds for any host."""
        self._hosts.limit_waiting(limit_s)

    def describe(self) -> dict[str, Any]:
        """Describe the wrapped grid."""
        return self._hosts.describe()

    def close(self) -> None:
        """Do nothing, because the owner of the wrapped grid closes it."""
