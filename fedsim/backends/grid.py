"""The base classes of all back ends. Each is a grid: Flower's interface for sending messages to a set of nodes."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

import numpy as np
from flwr.app import Message, RecordDict
from flwr.serverapp import Grid
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

from fedsim.clients import gpu
from fedsim.core import Reply, Task
from fedsim.core.errors import HostLostError as HostLostError
from fedsim.core.sums import DELTA, Vector

FIRST_NODE_ID = 1
"""A node's Flower id is this plus its number. The ids are fixed, so that the order of nodes is reproducible."""


Notice = Callable[..., None]
"""A function (text, kind, host, round) that reports a long wait or a lost host."""


Work = Mapping[int, Task] | Sequence[Message]
"""The work of a round: `Task` objects by node number if the nodes are on this machine, otherwise Flower messages."""


@dataclass(frozen=True)
class SentWork:
    """A handle for work that was sent, to pass to `collect`. `tasks` is None if it was sent as Flower messages."""

    ids: Sequence[str] = ()
    tasks: Mapping[int, Task] | None = None


@dataclass(frozen=True)
class CollectedReplies:
    """The nodes' replies, and each host's working time (empty if there was no work).

    `seconds` is this run's share of the time, if the clients of several runs trained in one batch.
    """

    replies: Sequence[Message | Reply] = ()
    host_seconds: Mapping[str, float] = field(default_factory=dict)
    seconds: float | None = None


def as_messages(replies: Iterable[Message | Reply]) -> Iterable[Message]:
    """Return the replies typed as Flower messages. Use this only for work that was sent as Flower messages."""
    return cast(Iterable[Message], replies)


class FixedGrid(Grid):
    """A Flower `TuningGrid` over `num_nodes` nodes that are always connected and have consecutive ids."""

    _run_id: ClassVar[int] = 1

    def __init__(self, num_nodes: int) -> None:
        self.num_nodes = num_nodes
        self.available: Sequence[int] | None = None
        self._run = Run.create_empty(run_id=self._run_id)
        # Flower can create a Message only inside a task, so the engine presents itself as one.
        TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, self._run_id, 1

    @property
    def run(self) -> Run:
        """Flower's description of the run."""
        return self._run

    def set_run(self, run: Run) -> None:
        """Replace Flower's description of the run."""
        self._run = run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Return a message from the server to a node."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> Iterable[int]:
        """Return the nodes that can be reached: all of them, or those of `available` when it is set."""
        nodes = range(self.num_nodes) if self.available is None else self.available
        return [FIRST_NODE_ID + node for node in nodes]

    def node_of(self, message: Message) -> int:
        """Return the number of the node that a message is for."""
        return message.metadata.dst_node_id - FIRST_NODE_ID


class NodeGrid(FixedGrid):
    """The grid of a run. It returns the replies in the order of the messages, once all of them have arrived.

    It can also call the nodes' methods directly, for example to save the clients' memories. `notice` reports long waits
    and lost hosts.
    """

    near: ClassVar[bool] = False
    """Whether the nodes are fedsim's own and on this machine, so that tasks and replies need no Flower messages."""

    def __init__(self, num_nodes: int, notice: Notice | None = None) -> None:
        super().__init__(num_nodes)
        self.notice: Notice = notice or ignore_notice
        self.chosen = ""
        self.device = "cpu"
        """Where the hosts compute: `cpu` or `cuda`."""
        self.emptied = False
        """Whether a host was lost with its clients' state, and the nodes have not been restored yet."""
        self.footprint: Mapping[int, int] = {}
        """The predicted memory use of the run in bytes, keyed by the `id` of the object that holds the memory."""
        self.host_seconds: dict[str, float] = {}
        self.served: dict[str, list[int]] = {}
        self._sent: dict[str, Message] = {}
        self._count = 0

    def send_work(self, work: Work) -> SentWork:
        """Send a round's work to the nodes, without waiting for the replies."""
        assert not isinstance(work, Mapping), "this grid accepts only Flower messages, not Task objects"
        return SentWork(list(self.push_messages(work)))

    def collect(self, sent: SentWork) -> CollectedReplies:
        """Wait for the replies to the work that was sent, and return them with the hosts' timings."""
        replies = self._collect_replies(sent.ids)
        return CollectedReplies(replies, dict(self.host_seconds) if replies else {})

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their ids."""
        ids = []
        batch: dict[str, Message] = {}
        for message in messages:
            self._count += 1
            message_id = f"{self._count:x}"
            # The id has no setter, and an id generated by Flower would differ between runs.
            message.metadata.__dict__["_message_id"] = message_id
            batch[message_id] = message
            ids.append(message_id)
        self._sent.update(batch)
        self.submit(batch)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Wait for the replies to some messages; return them in the order of the ids."""
        # Only fedsim's tasks are answered with a `Reply`.
        return cast(list[Message], self._collect_replies(message_ids))

    def _collect_replies(self, message_ids: Iterable[str]) -> list[Message | Reply]:
        wanted = [message_id for message_id in message_ids if message_id in self._sent]
        contents = self.gather(wanted)
        found: list[Message | Reply] = []
        for message_id in wanted:
            if message_id in contents:
                asked, content = self._sent.pop(message_id), contents[message_id]
                found.append(content if isinstance(content, Reply) else Message(content, reply_to=asked))
        return found

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages and wait for their replies."""
        return self.pull_messages(self.push_messages(messages))

    @abstractmethod
    def submit(self, batch: dict[str, Message]) -> None:
        """Start work on a batch of messages by id."""

    @abstractmethod
    def gather(self, message_ids: Sequence[str]) -> Mapping[str, RecordDict | Reply]:
        """Wait for the replies to some messages, and return their contents by id. Tasks may get a `Reply`."""

    @abstractmethod
    def describe(self) -> dict[str, Any]:
        """Describe the back end for the run's summary."""

    def place(self) -> dict[str, Any]:
        """Describe where the run trains: the back end, the device and, for `engine.kind: auto`, why it was chosen."""
        return {**self.describe(), "device": self.device, **({"chosen": self.chosen} if self.chosen else {})}

    def device_name(self) -> str:
        """Return `cpu`, or the model names of the hosts' GPUs."""
        return gpu.get_gpu_name() if self.device == "cuda" else "cpu"

    @abstractmethod
    def close(self) -> None:
        """Release everything."""

    @abstractmethod
    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on each node that is a key of `arguments`. Return the results in ascending node order."""

    def one_node_per_host(self) -> list[int]:
        """Return one node of each host, to call every host once. The list is empty if hosts cannot evaluate."""
        return []

    def check_not_emptied(self, method: str) -> None:
        """Raise HostLostError for any call except `restore` after a host lost its state, so that none is saved."""
        if self.emptied and method != "restore":
            raise HostLostError(f"cannot call {method}: a host was lost, and its state is not restored yet")

    def audit(self, weights: Vector, name: str = DELTA) -> Vector:
        """Recompute the weighted sum of all clients' stored vectors called `name`, adding the nodes in order."""
        parts = self.call_nodes("audit", dict.fromkeys(range(self.num_nodes), (weights, name)))
        total: Vector = np.zeros_like(parts[0])
        for part in parts.values():
            total += part
        return total

    def replace_lost(self) -> None:
        """Replace the lost hosts with new, empty ones, and drop all pending work."""

    def limit_waiting(self, limit_s: float) -> None:
        """From now on, wait at most `limit_s` seconds for any host."""


def ignore_notice(text: str, kind: str = "waiting", host: str | None = None, round: int | None = None) -> None:
    """Discard a message about a long wait or a lost host. This is the default `Notice` callback."""
