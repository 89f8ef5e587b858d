"""Run a block of consecutive rounds on one worker (host) with a single message, if one client trains per round.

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

from fedsim.backends.grid import CollectedReplies, NodeGrid, PendingTrainingTasks, RoundWork
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.clients.node import Node
from fedsim.core import Reply
from fedsim.server.strategy import RuleStrategy

# Limits on the rounds that a worker runs per message: their initial number, their maximum, and their total bytes.
FIRST_BLOCK_ROUNDS = 16
MAX_BLOCK_ROUNDS = 1024
MAX_BLOCK_BYTES = 8 << 20

TARGET_BLOCK_S = 0.5
"""The seconds that a worker should spend on the rounds of one message. Ctrl-C waits this long; results are the same."""


@dataclass(frozen=True)
class PrecomputedRound:
    """The result of a training round that a worker ran in advance, and that the main process aggregates later.

    It holds the nodes' replies in order, and the round's duration in seconds.
    """

    replies: Sequence[Reply]
    seconds: float


def run_rounds_on_worker(node: Node, strategy: RuleStrategy, first: int, last: int) -> list[PrecomputedRound]:
    """Run the training rounds `first` to `last` on one worker, without waiting for the server between them.

    Return the replies of each round. The main process aggregates them afterward, as if they had just arrived.
    """
    nodes = {node.index: node}
    results = []
    for round in range(first, last + 1):
        start = perf_counter()
        replies = []
        for index, task in strategy.build_node_training_tasks(round).items():
            # The walk may reach a client of any node, so other nodes are created on demand.
            nodes[index] = nodes.get(index) or node.create_node_sharing_trainer(index)
            replies.append(nodes[index].train(task))
        strategy.step(round, replies)  # This advances only the host's copy. The driver repeats the step.
        results.append(PrecomputedRound(replies, perf_counter() - start))
    return results


class MultiRoundBackend(NodeGrid):
    """A back end wrapper that has one worker run many consecutive rounds per message, to save communication time.

    All other calls go to the wrapped back end.
    """

    has_local_nodes: ClassVar[bool] = True

    def __init__(self, hosts: WorkerPoolGrid, strategy: RuleStrategy, rounds: int, size: int) -> None:
        super().__init__(hosts.num_nodes, hosts.notice)
        self._hosts = hosts
        self._strategy = strategy
        self._rounds = rounds
        self._max_block_rounds = max(
            1, min(MAX_BLOCK_ROUNDS, MAX_BLOCK_BYTES // (8 * size))
        )  # Each reply has a float64 sum.
        self._block_rounds = min(FIRST_BLOCK_ROUNDS, self._max_block_rounds)
        self.nodes_run_by_host = {"host-0": [*range(hosts.num_nodes)]}
        self.num_hosts = hosts.num_hosts
        self._results: dict[int, PrecomputedRound] = {}

    def send_training_tasks(self, work: RoundWork) -> PendingTrainingTasks:
        """Hold back a round's training tasks instead of sending them to a worker at once.

        They are sent when their results are collected. One worker then runs several consecutive rounds for a single
        message, which saves communication.
        """
        assert isinstance(work, Mapping), "this grid accepts only Task objects, not Flower messages"
        return PendingTrainingTasks(tasks=work)

    def collect(self, sent: PendingTrainingTasks) -> CollectedReplies:
        """Return the clients' training results for a round, which a worker may have computed in advance.

        If the round has not run yet, one worker runs it together with the rounds that follow.
        """
        if not sent.tasks:
            return CollectedReplies()
        round = next(iter(sent.tasks.values())).round
        if round not in self._results:
            last = min(round + self._block_rounds - 1, self._rounds)
            (results,) = self._hosts.call_nodes(
                "run_function", {0: (run_rounds_on_worker, self._strategy, round, last)}
            ).values()
            self._results = dict(enumerate(results, round))
            seconds_per_round = max(1e-9, sum(result.seconds for result in results) / len(results))
            self._block_rounds = max(1, min(self._max_block_rounds, int(TARGET_BLOCK_S / seconds_per_round)))
        precomputed = self._results.pop(round)
        return CollectedReplies(precomputed.replies, {"host-0": precomputed.seconds})

    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Pass Flower messages to the wrapped back end, which sends them to its workers."""
        self._hosts.submit_messages(batch)

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Wait for the workers' replies to the messages with these ids, and return them by id."""
        return self._hosts.gather_replies(message_ids)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call the method named `method` on some nodes (groups of clients), and return the results by node number.

        `arguments` maps the number of each node to the arguments of its call.
        """
        return self._hosts.call_nodes(method, arguments)

    def call_hosts(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of some hosts, and return the results by host."""
        return self._hosts.call_hosts(method, arguments)

    def list_host_speeds(self) -> list[float]:
        return self._hosts.list_host_speeds()

    def update_hosts(self, round: int) -> None:
        self._hosts.update_hosts(round)

    def replace_lost_hosts(self) -> None:
        """Replace the workers that failed, and discard the results of future rounds that were computed in advance."""
        self._results = {}  # They started from a state that the rollback discards.
        self._hosts.replace_lost_hosts()

    def set_wait_timeout(self, limit_s: float) -> None:
        """From now on, wait at most `limit_s` seconds for the reply of any worker."""
        self._hosts.set_wait_timeout(limit_s)

    def describe_backend_settings(self) -> dict[str, Any]:
        """Return a description of the back end on which the clients train, for the run's summary.json."""
        return self._hosts.describe_backend_settings()

    def close(self) -> None:
        """Do nothing. This object only wraps a back end, and the code that started that back end shuts it down."""
