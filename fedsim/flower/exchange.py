"""The training messages of one round of a deployment."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from flwr.app import Message, MessageType, RecordDict
from flwr.serverapp import Grid

from fedsim.flower.mod import build_group_id
from fedsim.flower.older_messages import pack_for_older_client
from fedsim.flower.replies import ClientUpdate


def compute_ttl(timeout: float | None) -> float | None:
    """Return how long a message lives, so that a node that returns from a stall finds none of a finished round."""
    # Sending takes time too. A message that expired during the round would get an error reply.
    return None if timeout is None or timeout <= 0 else min(1.1 * timeout, 1e9)


@dataclass
class Exchange:
    """`sent`, `problems` and `updates` are by node ID. Every asked node has a problem or an update, or has skipped."""

    round: int
    grid: Grid
    content: RecordDict
    ttl: float | None
    used_groups: set[str]
    """The group IDs with which the messages of all rounds are known to have left."""
    sampled: set[int] = field(default_factory=set)
    is_settled: bool = False
    """Whether `sampled` is final. Until then, a new node only says who it is."""
    sent: dict[int, Message] = field(default_factory=dict)
    problems: dict[int, str] = field(default_factory=dict)
    updates: dict[int, ClientUpdate] = field(default_factory=dict)
    is_aggregated: bool = False
    has_older_clients: bool = False
    """Whether the ClientApp has a `client_fn`."""
    _packed: tuple[RecordDict, RecordDict] | None = None

    def ask(self, node: int, content: RecordDict, unsampled: Sequence[str]) -> Message:
        """Return the message for a node, which need not train if its identity is in `unsampled`."""
        self.problems[node] = "did not answer"
        if self.has_older_clients:
            if self._packed is None or self._packed[0] is not content:
                self._packed = content, pack_for_older_client(content, trains=True)
            content = self._packed[1]
        group = build_group_id(self.round, unsampled)
        self.sent[node] = Message(content, node, MessageType.TRAIN, ttl=self.ttl, group_id=group)
        return self.sent[node]

    def is_awaited(self, reply: Message) -> bool:
        """Return whether a reply belongs to this round. A loop may set group IDs, also on copies of messages."""
        node = reply.metadata.src_node_id
        group = reply.metadata.group_id
        # The SuperLink answers for a dead node under its own ID.
        if node not in self.problems:
            return False
        if group == self.sent[node].metadata.group_id:
            self.used_groups.add(group)
            return True
        return not group or group not in self.used_groups

    def close(self) -> None:
        """Note the group IDs that late replies will have."""
        self.used_groups.update(sent.metadata.group_id for sent in self.sent.values() if sent.metadata.message_id)
