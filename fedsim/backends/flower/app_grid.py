"""The Flower grid for running an existing app: it delivers copies of the ServerApp's messages to the ClientApp.

Node ids are fixed, and replies are returned in message order. `push_messages` and `pull_messages` never block. Timeouts
count from when a message was sent. Each node handles one message at a time, in the order received.

Each node is assigned to one host (worker process), so that results are reproducible even if the app keeps state in its
modules. A message may go to another free host only if the ServerApp might not wait for the reply: the message was sent
with `push_messages`, or its timeout is approaching.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from logging import ERROR
from math import inf

from flwr.app import Context, Message, MessageType, RecordDict
from flwr.common import log

from fedsim import flower_private
from fedsim.backends.flower.app_folder import FlowerApp
from fedsim.backends.flower.app_host import RUN_ID, copy_message
from fedsim.backends.flower.app_participation import FlowerAppParticipationTracker
from fedsim.backends.grid import FIRST_NODE_ID, FlowerGridWithFixedNodes
from fedsim.core import ClientError, ClusterLostError
from fedsim.flower_private import import_link_state_rules, validate_message

flower = import_link_state_rules()
ASSIGNED_HOST_WAIT_FRACTION = 0.25
"""A message waits for its assigned host for this fraction of its timeout. After that, any host may take it."""


@dataclass(frozen=True)
class PendingMessage:
    """A message from a Flower ServerApp that waits in a queue until a worker process runs the ClientApp on it.

    Attributes
    ----------
    node : the simulated node to which the message is addressed.
    sequence_number : the message's position among all messages to that node.
    any_host_after : the time after which any free worker may handle the message. Until then, the message is reserved
        for the worker that usually runs this node.
    """

    message: Message
    node: int
    sequence_number: int
    any_host_after: float

    @property
    def message_id(self) -> str:
        """The id under which the ServerApp asks for the reply to this message."""
        return self.message.metadata.message_id


class ServerAppMessageGrid(FlowerGridWithFixedNodes):
    """A thread-safe message queue between a Flower ServerApp and the worker processes that run the ClientApp.

    The queue calls `on_idle` each time the workers have handled all messages. It does so before the ServerApp receives
    the last reply.
    """

    def __init__(
        self,
        app: FlowerApp,
        num_nodes: int,
        num_hosts: int,
        on_idle: Callable[[], None] | None = None,
        participation: FlowerAppParticipationTracker | None = None,
    ) -> None:
        super().__init__(num_nodes)
        self.participation = participation
        self.num_hosts = num_hosts
        self._on_idle = on_idle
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
        self._messages_per_node = [0] * num_nodes
        self._waiting: list[PendingMessage] = []
        self._busy: set[int] = set()
        self._sent: dict[str, Message] = {}
        self._replies: dict[str, Message] = {}
        self._failure: BaseException | None = None
        # Both are by the category of the message, such as `train`.
        self._answered: set[str] = set()
        self._last_errors: dict[str, str] = {}
        self.closed = False

    # Called by the ServerApp

    def get_node_ids(self) -> Iterable[int]:
        """Return the ids of the nodes that are available now: all nodes, unless participation is simulated."""
        with self._changed:
            self._raise_if_app_stopped()
        if self.participation is not None:
            self.available_nodes = self.participation.list_available_nodes(is_poll=True).tolist()
        return super().get_node_ids()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their ids immediately. As in Flower, invalid messages are logged and dropped."""
        return self._queue_messages(messages, time.monotonic())

    def _queue_messages(self, messages: Iterable[Message], free_at: float) -> list[str]:
        ids = []
        messages = list(messages)
        # Availability is decided once for the whole batch.
        available = (
            None if self.participation is None else set(self.participation.list_available_nodes(is_poll=False).tolist())
        )
        if self.participation is not None:
            self.participation.count_round_if_train_messages(messages)
        for message in messages:
            with self._changed:
                self._raise_if_app_stopped()
                self._count += 1
                flower_private.set_message_id(message, f"{self._count:x}")
                metadata = message.metadata
                # The same check and error as in Flower's own grid.
                if metadata.reply_to_message_id or metadata.ttl <= 0 or metadata.delivered_at:
                    raise ValueError(f"Invalid message: {message}")
                problems = validate_message(message, is_reply_message=False)
                node = self.get_destination_node(message)
                if not problems and not 0 <= node < self.num_nodes:
                    problems = [f"Invalid destination node ID for Message: {metadata.dst_node_id}"]
                if problems:
                    log(ERROR, "; ".join(problems))
                    continue
                if self.participation is not None and available is not None:
                    self.participation.record_selected_node(message, node)
                    if node not in available:
                        key = message.metadata.message_id
                        error_kind = "node_unavail"
                        self._sent[key] = message
                        self._replies[key] = flower.create_message_error_unavailable_res_message(
                            message.metadata, error_kind
                        )
                        ids.append(key)
                        continue
                # Count per node, because this number seeds the random draws, which must not depend on the host.
                self._messages_per_node[node] += 1
                pending = PendingMessage(copy_message(message), node, self._messages_per_node[node], free_at)
                self._sent[pending.message_id] = pending.message
                self._waiting.append(pending)
                self._changed.notify_all()
            ids.append(pending.message_id)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the replies that have arrived for the given message ids, in that order and only once each.

        As in Flower, a message that has expired gets an error reply.
        """
        with self._changed:
            self._raise_if_app_stopped()
            return list(self._collect_replies(dict.fromkeys(message_ids)).values())

    def _collect_replies(self, keys: Iterable[str]) -> dict[str, Message]:
        replies = {}
        now = time.time()
        for key in keys:
            sent = self._sent.get(key)
            reply = self._replies.get(key)
            if sent is None or flower.message_ttl_has_expired(sent.metadata, now):
                replies[key] = flower.create_message_error_unavailable_ins_message(key, RUN_ID)
            elif reply is not None and flower.message_ttl_has_expired(reply.metadata, now):
                replies[key] = flower.create_message_error_unavailable_res_message(sent.metadata, "msg_unavail")
            elif reply is not None:
                replies[key] = reply
        for key in replies:
            self._sent.pop(key, None)
            self._replies.pop(key, None)
        return replies

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages and wait up to `timeout` seconds. Return the replies in message order."""
        began = time.monotonic()
        limit = inf if timeout is None else began + timeout
        keys = self._queue_messages(messages, inf if timeout is None else began + ASSIGNED_HOST_WAIT_FRACTION * timeout)
        replies: dict[str, Message] = {}
        with self._changed:
            while True:
                self._raise_if_app_stopped()
                replies.update(self._collect_replies(key for key in keys if key not in replies))
                # Wake up every second, because a message can expire without any notification.
                wait_s = min(limit - time.monotonic(), 1.0)
                if len(replies) == len(keys) or wait_s <= 0:
                    break
                self._changed.wait(wait_s)
            for key in keys:
                if key not in replies:  # the reply will be discarded, but the node still handles the message
                    self._sent.pop(key)
        return [replies[key] for key in keys if key in replies]

    # Called by the hosts

    def wait_for_message(self, host: int, timeout_s: float = 1.0) -> tuple[PendingMessage, Context] | None:
        """Wait for the next ServerApp message that the given worker process may handle.

        Return the message together with the Flower `Context` of its destination node, or None on timeout.
        """
        until = time.monotonic() + timeout_s
        with self._changed:
            while not self.closed:
                now = time.monotonic()
                pending = self._find_next_message(host, now)
                if pending is not None:
                    self._waiting.remove(pending)
                    self._busy.add(pending.node)
                    return pending, self._contexts[pending.node]
                if now >= until:
                    break
                self._changed.wait(
                    min([until, *(a.any_host_after for a in self._waiting if a.any_host_after > now)]) - now
                )
        return None

    def _find_next_message(self, host: int, now: float) -> PendingMessage | None:
        """Return the first queued message from the Flower ServerApp that a worker process may handle now.

        The messages for one simulated node are handled in the order in which they were sent.
        """
        blocked_nodes = set(self._busy)
        for pending in list(self._waiting):  # iterate over a copy, because expired messages are removed
            if flower.message_ttl_has_expired(pending.message.metadata, time.time()):
                self._waiting.remove(pending)
                continue
            may_handle = pending.node % self.num_hosts == host or pending.any_host_after <= now
            if may_handle and pending.node not in blocked_nodes:
                return pending
            blocked_nodes.add(pending.node)  # the node's later messages must wait for this one
        return None

    def deliver_reply(self, pending: PendingMessage, reply: Message, context: Context | None) -> None:
        """Pass the ClientApp's reply on to the ServerApp, and store the node's updated `Context` if there is one."""
        reply.metadata.__dict__.update(_message_id=f"r{pending.message_id}", _reply_to_message_id=pending.message_id)
        with self._changed:
            if context is not None:
                self._contexts[pending.node] = context
            self._busy.discard(pending.node)
            category = pending.message.metadata.message_type.partition(".")[0]
            if reply.has_error():
                self._last_errors[category] = str(reply.error.reason)
            else:
                self._answered.add(category)
            if self.participation is not None:
                self.participation.record_training_reply(pending.node, reply)
            if pending.message_id in self._sent:  # otherwise the ServerApp has stopped waiting for it
                self._replies[pending.message_id] = reply
            if self._on_idle is not None and not self._busy and not self._waiting:
                self._on_idle()
            self._changed.notify_all()

    def record_failure(self, error: BaseException) -> None:
        """Record that a worker process has failed, and wake up all waiting threads so that they raise the error."""
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    # Called by the main thread

    def raise_if_host_failed(self) -> None:
        """Raise the recorded error if a worker process that runs the ClientApp has failed."""
        if self._failure is not None:
            raise self._failure

    def raise_if_all_clients_failed(self) -> None:
        """Raise ClientError if every training failed, or every message of any category."""
        with self._changed:
            for category, reason in self._last_errors.items():
                if not self._answered or (category == MessageType.TRAIN and category not in self._answered):
                    cause = reason.strip().rpartition("\n")[2]
                    raise ClientError(f"the ClientApp failed on every `{category}` message; the last error: {cause}")

    def _raise_if_app_stopped(self) -> None:
        self.raise_if_host_failed()
        if self.closed:
            raise ClusterLostError("the Flower app has ended, so its ServerApp cannot send or receive more messages")

    def close(self) -> None:
        """Stop passing the Flower ServerApp's messages to the worker processes.

        Further calls from the ServerApp raise ClusterLostError.
        """
        with self._changed:
            self.closed = True
            self._changed.notify_all()
