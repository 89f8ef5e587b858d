"""The Flower grid for running an existing app: it delivers copies of the ServerApp's messages to the ClientApp.

Node ids are fixed, and replies are returned in message order. `push_messages` and `pull_messages` never block. Timeouts
count from when a message was sent. Each node handles one message at a time, in the order received.

Each node is assigned to one host, so that results are reproducible even if the app keeps state in its modules. A
message
may go to any free host only if the ServerApp might not wait for it: it was pushed, or its timeout is approaching.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from logging import ERROR
from math import inf

from flwr.app import Context, Message, RecordDict
from flwr.server.superlink.linkstate import utils as flower
from flwr.server.utils.validator import validate_message
from flwr.supercore import log

from fedsim.backends.flower.app_folder import FlowerApp
from fedsim.backends.flower.app_host import RUN_ID, copy_message
from fedsim.backends.flower.app_participation import AppParticipation
from fedsim.backends.grid import FIRST_NODE_ID, FixedGrid
from fedsim.core import ClusterLostError

OWN_HOST_WAIT = 0.25
"""A message waits for its assigned host for this fraction of its timeout. After that, any host may take it."""


@dataclass(frozen=True)
class PendingMessage:
    """A queued message, its node, its sequence number at that node, and the time from which any host may take it."""

    message: Message
    node: int
    place: int
    free_at: float

    @property
    def key(self) -> str:
        """The message's id."""
        return self.message.metadata.message_id


class AppGrid(FixedGrid):
    """A thread-safe message queue between the ServerApp and the hosts that run the ClientApp.

    `settled` is called whenever no work remains, before the last reply is delivered.
    """

    def __init__(
        self,
        app: FlowerApp,
        num_nodes: int,
        num_hosts: int,
        settled: Callable[[], None] | None = None,
        world: AppParticipation | None = None,
    ) -> None:
        super().__init__(num_nodes)
        self.world = world
        self.num_hosts = num_hosts
        self._settled = settled
        self._contexts = [
            Context(
                run_id=RUN_ID,
                node_id=FIRST_NODE_ID + node,
                node_config={"partition-id": node, "num-partitions": num_nodes},
                state=RecordDict(),
                run_config=dict(app.config),
            )
            for node in range(num_nodes)
        ]
        self._changed = threading.Condition()
        self._count = 0
        self._places = [0] * num_nodes
        self._waiting: list[PendingMessage] = []
        self._busy: set[int] = set()
        self._sent: dict[str, Message] = {}
        self._replies: dict[str, Message] = {}
        self._failure: BaseException | None = None
        self.closed = False

    # Called by the ServerApp

    def get_node_ids(self) -> Iterable[int]:
        """Return the available nodes. Without a participation process, these are all nodes."""
        with self._changed:
            self._check()
        if self.world is not None:
            self.available = self.world.list_available_nodes(look=True).tolist()
        return super().get_node_ids()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their ids immediately. As in Flower, invalid messages are logged and dropped."""
        return self._queue_messages(messages, time.monotonic())

    def _queue_messages(self, messages: Iterable[Message], free_at: float) -> list[str]:
        ids, messages = [], list(messages)
        # Availability is decided once for the whole batch.
        there = None if self.world is None else set(self.world.list_available_nodes(look=False).tolist())
        if self.world is not None:
            self.world.count_sent_batch(messages)
        for message in messages:
            with self._changed:
                self._check()
                self._count += 1
                message.metadata.__dict__["_message_id"] = f"{self._count:x}"
                metadata = message.metadata
                # The same check and error as in Flower's own grid.
                if metadata.reply_to_message_id or metadata.ttl <= 0 or metadata.delivered_at:
                    raise ValueError(f"Invalid message: {message}")
                wrong = validate_message(message, is_reply_message=False)
                node = self.node_of(message)
                if not wrong and not 0 <= node < self.num_nodes:
                    wrong = [f"Invalid destination node ID for Message: {metadata.dst_node_id}"]
                if wrong:
                    log(ERROR, "; ".join(wrong))
                    continue
                if self.world is not None and there is not None:
                    self.world.record_invitation(message, node)
                    if node not in there:
                        key, away = message.metadata.message_id, "node_unavail"
                        self._sent[key] = message
                        self._replies[key] = flower.create_message_error_unavailable_res_message(message.metadata, away)
                        ids.append(key)
                        continue
                # Count per node, because this number seeds the random draws, which must not depend on the host.
                self._places[node] += 1
                asked = PendingMessage(copy_message(message), node, self._places[node], free_at)
                self._sent[asked.key] = asked.message
                self._waiting.append(asked)
                self._changed.notify_all()
            ids.append(asked.key)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the available replies in id order, once per id. As in Flower, a lost message gets an error reply."""
        with self._changed:
            self._check()
            return list(self._collect_replies(dict.fromkeys(message_ids)).values())

    def _collect_replies(self, keys: Iterable[str]) -> dict[str, Message]:
        found = {}
        now = time.time()
        for key in keys:
            sent, reply = self._sent.get(key), self._replies.get(key)
            if sent is None or flower.message_ttl_has_expired(sent.metadata, now):
                found[key] = flower.create_message_error_unavailable_ins_message(key, RUN_ID)
            elif reply is not None and flower.message_ttl_has_expired(reply.metadata, now):
                found[key] = flower.create_message_error_unavailable_res_message(sent.metadata, "msg_unavail")
            elif reply is not None:
                found[key] = reply
        for key in found:
            self._sent.pop(key, None)
            self._replies.pop(key, None)
        return found

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages and wait up to `timeout` seconds. Return the replies in message order."""
        began = time.monotonic()
        limit = inf if timeout is None else began + timeout
        keys = self._queue_messages(messages, inf if timeout is None else began + OWN_HOST_WAIT * timeout)
        found: dict[str, Message] = {}
        with self._changed:
            while True:
                self._check()
                found.update(self._collect_replies(key for key in keys if key not in found))
                # Wake up every second, because a message can expire without any notification.
                left = min(limit - time.monotonic(), 1.0)
                if len(found) == len(keys) or left <= 0:
                    break
                self._changed.wait(left)
            for key in keys:
                if key not in found:  # the reply will be discarded, but the node still handles the message
                    self._sent.pop(key)
        return [found[key] for key in keys if key in found]

    # Called by the hosts

    def wait_for_message(self, host: int, patience_s: float = 1.0) -> tuple[PendingMessage, Context] | None:
        """Wait up to `patience_s` seconds for a message for this host, and return it with its node's context."""
        until = time.monotonic() + patience_s
        with self._changed:
            while not self.closed:
                now = time.monotonic()
                asked = self._find_next_message(host, now)
                if asked is not None:
                    self._waiting.remove(asked)
                    self._busy.add(asked.node)
                    return asked, self._contexts[asked.node]
                if now >= until:
                    break
                self._changed.wait(min([until, *(a.free_at for a in self._waiting if a.free_at > now)]) - now)
        return None

    def _find_next_message(self, host: int, now: float) -> PendingMessage | None:
        """Return the first message that this host may handle. Each node's messages are handled in order."""
        engaged = set(self._busy)
        for asked in list(self._waiting):  # iterate over a copy, because expired messages are removed
            if flower.message_ttl_has_expired(asked.message.metadata, time.time()):
                self._waiting.remove(asked)
                continue
            mine = asked.node % self.num_hosts == host or asked.free_at <= now
            if mine and asked.node not in engaged:
                return asked
            engaged.add(asked.node)  # the node's later messages must wait for this one
        return None

    def deliver_reply(self, asked: PendingMessage, reply: Message, context: Context | None) -> None:
        """Deliver a reply, and store the node's new context if there is one."""
        reply.metadata.__dict__.update(_message_id=f"r{asked.key}", _reply_to_message_id=asked.key)
        with self._changed:
            if context is not None:
                self._contexts[asked.node] = context
            self._busy.discard(asked.node)
            if self.world is not None:
                self.world.record_reply(asked.node, reply)
            if asked.key in self._sent:  # otherwise the ServerApp has stopped waiting for it
                self._replies[asked.key] = reply
            if self._settled is not None and not self._busy and not self._waiting:
                self._settled()
            self._changed.notify_all()

    def record_failure(self, error: BaseException) -> None:
        """Record a host's failure and wake up all waiting threads."""
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    # Called by the main thread

    def check(self) -> None:
        """Raise an error if a host has failed or the app's run has ended."""
        if self._failure is not None:
            raise self._failure

    def _check(self) -> None:
        self.check()
        if self.closed:
            raise ClusterLostError("the run of this app has ended")

    def close(self) -> None:
        """Stop handing out messages. Further calls from the ServerApp raise ClusterLostError."""
        with self._changed:
            self.closed = True
            self._changed.notify_all()
