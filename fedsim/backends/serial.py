"""The serial backend, which trains all clients in the main process. Every other backend must match its results."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from time import perf_counter
from typing import Any, ClassVar

from flwr.app import Message, RecordDict

from fedsim.backends.grid import CollectedReplies, NodeGrid, PendingTrainingTasks, RoundWork
from fedsim.backends.host import HostSettings, PublishedModels
from fedsim.backends.host_factory import create_host
from fedsim.backends.whole_round import finish_whole_round
from fedsim.clients.node import collect_lanes_to_train_together
from fedsim.core import ClientData
from fedsim.core.sum_memory import allocating_sums
from fedsim.core.vector_pool import VectorPool


class SerialGrid(NodeGrid):
    """Trains all clients in the calling process, one node (group of clients) after the other, without serialization."""

    host_type: ClassVar[Callable[..., Any]] = staticmethod(create_host)
    has_local_nodes: ClassVar[bool] = True
    is_in_process: ClassVar[bool] = True
    num_hosts = 1

    def __init__(self, plan: HostSettings, data: ClientData, num_nodes: int) -> None:
        super().__init__(num_nodes)
        self.host = self.host_type(plan, data, range(num_nodes))
        self.nodes_run_by_host = {"serial": [*range(num_nodes)]}
        self._waiting: dict[str, tuple[int, RecordDict]] = {}
        self._pool = VectorPool()
        self._published: PublishedModels = {}

    def send_training_tasks(self, work: RoundWork) -> PendingTrainingTasks:
        """Store a round's training tasks. The clients train only when `collect` is called."""
        return PendingTrainingTasks(tasks=work) if isinstance(work, Mapping) else super().send_training_tasks(work)

    def collect(self, sent: PendingTrainingTasks) -> CollectedReplies:
        """Train the clients of the tasks from `send_training_tasks`, and return the replies with the training time."""
        if sent.tasks is None:
            return super().collect(sent)
        began = perf_counter()
        started = [self.host.nodes[node].begin_task(task) for node, task in sent.tasks.items()]
        lanes = self.host.lane_batcher.train(collect_lanes_to_train_together(started))
        with allocating_sums(self._pool.take):
            replies = finish_whole_round(started, lanes)
        return CollectedReplies(replies, {"serial": perf_counter() - began} if replies else {})

    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Queue Flower messages. They are processed only when their replies are requested."""
        self._waiting.update(
            {key: (self.get_destination_node(message), message.content) for key, message in batch.items()}
        )

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Process the queued Flower messages in ascending node order, and return the replies by message id."""
        ordered = sorted(message_ids, key=lambda key: self._waiting[key][0])
        calls = [self._waiting.pop(key) for key in ordered]
        contents, seconds, self._published = self.host.handle_all(calls, [self._published])
        self.host_seconds = {"serial": seconds}
        return dict(zip(ordered, contents, strict=True))

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on the given nodes (groups of clients), one after the other, and return the results by node."""
        results: dict[int, Any] = self.host.call_nodes(method, arguments)
        return results

    def call_hosts(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of the one host, whose number is 0."""
        return {host: getattr(self.host, method)(*values) for host, values in arguments.items()}

    def describe_backend_settings(self) -> dict[str, Any]:
        """Return the backend's name, the number of nodes and the training method, for summary.json."""
        return {"kind": "serial", "nodes": self.num_nodes, "training": self.host.trainer.describe()}

    def close(self) -> None:
        """Do nothing, because the serial backend has no worker processes or shared memory to release."""
