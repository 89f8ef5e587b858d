"""The base classes of all backends. Each backend is a Flower `Grid`, which sends the server's messages to nodes.

A node is a fixed group of clients. A host is a process that trains the clients of one or more nodes.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedsim import flower_private
from fedsim.core import Reply, Task
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.errors import HostLostError as HostLostError
from fedsim.flower_private import Run, TaskIdentity

FIRST_NODE_ID = 1
"""A node's Flower id is this plus its number. The ids are fixed, so that the order of nodes is reproducible."""


NoticeCallback = Callable[..., None]
"""A function (text, kind, host, round) that reports a long wait or a lost host."""


RoundWork = Mapping[int, Task] | Sequence[Message]
"""The work of a round: `Task` objects by node number if the nodes are fedsim's own, otherwise Flower messages."""


@dataclass(frozen=True)
class PendingTrainingTasks:
    """A handle for a round's training tasks after they were sent. Pass it to `NodeGrid.collect` to get the replies.

    The field `tasks` holds the tasks. If the work was sent as Flower messages instead, `tasks` is None, and the field
    `ids` holds the message ids.
    """

    ids: Sequence[str] = ()
    tasks: Mapping[int, Task] | None = None


@dataclass(frozen=True)
class CollectedReplies:
    """The replies to a round's training tasks, and the seconds that each host (worker process) spent on them."""

    replies: Sequence[Message | Reply] = ()
    host_seconds: Mapping[str, float] = field(default_factory=dict)


def cast_replies_to_flower_messages(replies: Iterable[Message | Reply]) -> Iterable[Message]:
    """Cast the nodes' replies to Flower `Message` objects for the type checker, without changing them.

    Use this only for replies to Flower messages.
    """
    return cast(Iterable[Message], replies)


class FlowerGridWithFixedNodes(Grid):
    """A Flower `Grid` with `num_nodes` simulated nodes that are always connected and have consecutive ids."""

    _run_id: ClassVar[int] = 1

    def __init__(self, num_nodes: int) -> None:
        self.num_nodes = num_nodes
        self.available_nodes: Sequence[int] | None = None
        self._run = Run.create_empty(run_id=self._run_id)
        # Flower can create a Message only inside a task, so the engine presents itself as one.
        TaskIdentity.task_id = 1
        TaskIdentity.run_id = self._run_id
        TaskIdentity.node_id = 1

    @property
    def run(self) -> Run:
        """Flower's description of the current run (a Flower `Run`), as Flower's `Grid` interface requires."""
        return self._run

    def set_run(self, run: Run) -> None:
        """Store Flower's description of the current run (a Flower `Run`), as Flower's `Grid` interface requires."""
        self._run = run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Return a message from the server to a node."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> Iterable[int]:
        """Return the Flower ids of the available nodes. By default, all nodes are available."""
        nodes = range(self.num_nodes) if self.available_nodes is None else self.available_nodes
        return [FIRST_NODE_ID + node for node in nodes]

    def get_destination_node(self, message: Message) -> int:
        """Return the number of a message's destination node, counted from 0."""
        return message.metadata.dst_node_id - FIRST_NODE_ID


class NodeGrid(FlowerGridWithFixedNodes):
    """The base class of backends: it sends tasks to the nodes (groups of clients) and returns their replies in order.

    A grid can also call the nodes' methods directly, for example to save the clients' stored updates. The callback
    `notice` reports long waits and lost worker processes.
    """

    is_in_process: ClassVar[bool] = False
    """Whether the nodes run in the server's process, and so can share its arrays on a GPU."""
    server_device = "cpu"
    has_local_nodes: ClassVar[bool] = False
    """Whether the nodes are fedsim's own, so that tasks and replies need no Flower messages."""
    mkl_branch: str | None = None
    """The hosts' branch of MKL. None stands for this process's."""
    num_hosts = 0
    """The number of hosts that `call_hosts` can reach."""

    def __init__(self, num_nodes: int, notice: NoticeCallback | None = None) -> None:
        super().__init__(num_nodes)
        self.notice: NoticeCallback = notice or ignore_status_message
        self.choice_reason = ""
        """Why `engine.kind: auto` chose this backend. It is empty if the scenario names the backend."""
        self.device = "cpu"
        """Where the hosts compute: `cpu` or `cuda`."""
        self.has_lost_state = False
        """Whether a host was lost with its clients' state, and the nodes have not been restored yet."""
        self.host_seconds: dict[str, float] = {}
        self.nodes_run_by_host: dict[str, list[int]] = {}
        self._sent: dict[str, Message] = {}
        self._count = 0

    def send_training_tasks(self, work: RoundWork) -> PendingTrainingTasks:
        """Send a round's training tasks to the nodes, without waiting for the replies."""
        assert not isinstance(work, Mapping), "this grid accepts only Flower messages, not Task objects"
        return PendingTrainingTasks(list(self.push_messages(work)))

    def collect(self, sent: PendingTrainingTasks) -> CollectedReplies:
        """Wait for the replies to `send_training_tasks`, and return them with each worker's training time."""
        replies = self._collect_replies(sent.ids)
        return CollectedReplies(replies, dict(self.host_seconds) if replies else {})

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send Flower messages to their nodes without waiting, and return the message ids."""
        ids = []
        batch: dict[str, Message] = {}
        for message in messages:
            self._count += 1
            message_id = f"{self._count:x}"
            flower_private.set_message_id(message, message_id)
            batch[message_id] = message
            ids.append(message_id)
        self._sent.update(batch)
        self.submit_messages(batch)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Wait for the replies to the messages with the given ids, and return them in that order."""
        # Only fedsim's tasks are answered with a `Reply`.
        return cast(list[Message], self._collect_replies(message_ids))

    def _collect_replies(self, message_ids: Iterable[str]) -> list[Message | Reply]:
        sent_ids = [message_id for message_id in message_ids if message_id in self._sent]
        contents = self.gather_replies(sent_ids)
        replies: list[Message | Reply] = []
        for message_id in sent_ids:
            if message_id in contents:
                request = self._sent.pop(message_id)
                content = contents[message_id]
                replies.append(content if isinstance(content, Reply) else Message(content, reply_to=request))
        return replies

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send Flower messages to their nodes, wait for all replies, and return them. `timeout` is ignored."""
        return self.pull_messages(self.push_messages(messages))

    @abstractmethod
    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Start processing a batch of Flower messages, given by message id, without waiting for the replies."""

    @abstractmethod
    def gather_replies(self, message_ids: Sequence[str]) -> Mapping[str, RecordDict | Reply]:
        """Wait for the replies to the given messages, and return their contents by message id."""

    @abstractmethod
    def describe_backend_settings(self) -> dict[str, Any]:
        """Return the backend's name and settings, as written under `engine` in summary.json."""

    def describe_backend_and_device(self) -> dict[str, Any]:
        """Describe where the run trains: the backend, the device and, for `engine.kind: auto`, why it was chosen."""
        return {
            **self.describe_backend_settings(),
            "device": self.device,
            **({"server_device": self.server_device} if self.device == "cuda" else {}),
            **({"chosen": self.choice_reason} if self.choice_reason else {}),
        }

    def describe_training(self) -> str:
        """Return how the clients have trained so far. The kernel `graphs` learns that only while it trains."""
        return str(self.describe_backend_settings()["training"])

    def count_placements(self) -> dict[str, int]:
        """Return counts of where clients have trained so far, for `engine` in summary.json."""
        return {}

    def get_device_name(self) -> str:
        """Return `cpu`, or the model names of the GPUs on which the clients train."""
        from fedsim.clients import gpu  # It imports PyTorch, which a ServerApp need not have.

        return gpu.get_gpu_name() if self.device == "cuda" else "cpu"

    @abstractmethod
    def close(self) -> None:
        """Stop the backend's worker processes and release its shared memory."""

    @abstractmethod
    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call `method` on the nodes (groups of clients) that are the keys of `arguments`, each with its own arguments.

        Return the results by node, in ascending node order.
        """

    def call_hosts(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call `method` on the hosts that are the keys of `arguments`, and return the results by host."""
        raise NotImplementedError("this backend cannot call its hosts")

    def check_client_state_not_lost(self, method: str) -> None:
        """Raise HostLostError if a worker process died and the state of its clients has not been restored yet.

        Call this before calling a method on the workers, so that no checkpoint is saved with incomplete state. Pass
        that method's name as `method`. No error is raised for `restore`, because that method reloads the lost state.
        """
        if self.has_lost_state and method != "restore":
            raise HostLostError(
                f"cannot call `{method}` on the nodes: a worker process was lost, and its clients' state "
                "has not been restored from a checkpoint yet"
            )

    def recompute_stored_update_sum(self, weights: Vector, name: str = DELTA) -> Vector:
        """Recompute the weighted sum of the clients' stored last updates, to verify the server's running sum.

        A client may store several vectors between rounds, and `name` selects the vector to sum. Each node (group of
        clients) computes a partial sum, and the partial sums are added in node order.
        """
        parts = self.call_nodes("sum_stored_vectors", dict.fromkeys(range(self.num_nodes), (weights, name)))
        total: Vector = np.zeros_like(parts[0])
        for part in parts.values():
            total += part
        return total

    def list_host_speeds(self) -> list[float]:
        """Return the relative speed of each host that `call_hosts` can reach now."""
        return [1.0] * self.num_hosts

    def update_hosts(self, round: int) -> None:
        """Let hosts join or leave after a completed `round`, while no work is pending."""

    def replace_lost_hosts(self) -> None:
        """Replace the worker processes that have died, and drop all pending work.

        The new workers start without client state.
        """

    def set_wait_timeout(self, limit_s: float) -> None:
        """Limit every later wait for a worker process to `limit_s` seconds."""


def ignore_status_message(text: str, kind: str = "waiting", host: str | None = None, round: int | None = None) -> None:
    """Discard a message about a long wait or a lost worker process. This is the default notice callback."""
