"""Train fedsim's clients through a Flower grid: Flower's simulation, or SuperNodes connected to a SuperLink.

Flower assigns random node ids. Each SuperNode is therefore asked once for its `partition-id`, which identifies it from
then on. As with every other backend, messages are addressed by node, and replies are returned in node order.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from fedsim.backends import flower_records
from fedsim.backends.flower.client_app import MKL_BRANCH, NODE_RECORD, PARTITION_QUERY, TIMING_RECORD
from fedsim.backends.flower.publications import attach_publications, detach_publications, select_publications
from fedsim.backends.grid import HostLostError, NodeGrid, NoticeCallback
from fedsim.backends.host import HostSettings, PublishedModels
from fedsim.backends.host_checks import HardwareCheck, MklAgreement, NativeLibraryError
from fedsim.core.config.input_files import HashedInputFile, describe_input_changes
from fedsim.core.errors import ClusterLostError, InputsChangedError
from fedsim.flower_private import ErrorCode, TaskIdentity

# Intervals in seconds for polling replies, for checking connections, and for logging that the run is waiting.
POLL_INTERVAL_S = 0.02
CONNECTION_CHECK_S = 1.0
WAIT_NOTICE_S = 10.0

CONNECT_TIMEOUT_S = 300.0
"""How long to wait for all nodes to be connected."""
LOST_NODE_CODES = (ErrorCode.NODE_UNAVAILABLE, ErrorCode.MESSAGE_UNAVAILABLE, ErrorCode.REPLY_MESSAGE_UNAVAILABLE)


@dataclass
class _PendingNodeRequest:
    key: str
    node: int
    content: RecordDict
    kind: str
    attempts: int = 1


class FlowerGrid(NodeGrid):
    """Sends the messages of a fedsim run through a Flower grid, and maps Flower's random node ids to fixed numbers.

    Parameters
    ----------
    flower_grid : the grid of Flower's simulation or deployment.
    stateful : whether nodes keep their clients' stored updates. If so, losing a node loses those updates, and the
        node's task cannot simply be sent again.
    check_alive : a callback that raises an error if the process that runs the nodes has ended.
    inputs : the server's input files. Nodes that load their own data must have identical files.
    plan : the server's settings for hosts. Nodes that derive their own must train with the same library, or with none.
    mkl_branch : the nodes' branch of MKL. By default, it is the widest that all have.
    """

    max_attempts = 3

    def __init__(
        self,
        flower_grid: Grid,
        num_nodes: int,
        *,
        stateful: bool,
        check_alive: Callable[[], None] = lambda: None,
        notice: NoticeCallback | None = None,
        training: str = "",
        inputs: Sequence[HashedInputFile] = (),
        plan: HostSettings | None = None,
        mkl_branch: str | None = None,
    ) -> None:
        identity = TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id
        super().__init__(num_nodes, notice)
        # The base class overwrites the task identity, which Flower's grid needs.
        TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = identity
        self.flower_grid = flower_grid
        self.stateful = stateful
        self.training = training
        self.check_alive = check_alive
        self.inputs = inputs
        self._library = None if plan is None else plan.library
        self._routing = {} if plan is None else {"library": plan.library or ""}
        self._hardware = HardwareCheck(self.notice, plan is not None and plan.is_portable)
        self._mkl = MklAgreement(self.notice, mkl_branch)
        self._in_flight: dict[str, _PendingNodeRequest] = {}
        self._waiting: deque[_PendingNodeRequest] = deque()
        self._num_partitions = num_nodes
        self._flower_ids: dict[int, int] = {}
        self._published: PublishedModels = {}
        self._seen: set[int] = set()
        self._wait_for_nodes()
        # Each message starts a new process on its SuperNode, which takes the branch from the message.
        self._mkl.settle()
        self.mkl_branch = self._mkl.branch_in_use
        if self._mkl.branch is not None:
            self._routing[MKL_BRANCH] = self._mkl.branch

    def _get_partition_id(self, node: int) -> int:
        """Return the partition id of the Flower SuperNode that runs a given node (group of clients).

        One SuperNode may run several nodes.
        """
        return node % self._num_partitions

    def _wait_for_nodes(self) -> None:
        """Wait until all required SuperNodes are connected, and ask each new one for its partition id."""
        began = last_notice = time.monotonic()
        questions: dict[str, int] = {}
        wanted = {"library": self._library, MKL_BRANCH: self._mkl.branch}
        while len(self._flower_ids) < self._num_partitions:
            self.check_alive()
            new = [n for n in sorted(self.flower_grid.get_node_ids()) if n not in self._seen]
            self._seen.update(new)
            for flower_id in new:
                question = Message(
                    flower_records.encode_node_command(PARTITION_QUERY, wanted),
                    dst_node_id=flower_id,
                    message_type=MessageType.QUERY,
                )
                for message_id in self.flower_grid.push_messages([question]):
                    questions[message_id] = flower_id
            if questions:
                for reply in self.flower_grid.pull_messages(list(questions)):
                    flower_id = questions.pop(reply.metadata.reply_to_message_id)
                    if not reply.has_error():
                        fields = flower_records.decode_node_command(reply.content)[1]
                        self._register_supernode(flower_id, int(fields["part"]), int(fields["parts"]))
                        self._check_input_files_match(int(fields["part"]), fields.get("files", ()))
                        if flower_id in self._flower_ids.values():
                            self._check_rounding(fields)
                    elif reply.error.code not in LOST_NODE_CODES:
                        raise ClusterLostError(f"a SuperNode failed to report its partition-id: {reply.error.reason}")
            now = time.monotonic()
            missing = ", ".join(str(part) for part in range(self._num_partitions) if part not in self._flower_ids)
            if missing and now - began > CONNECT_TIMEOUT_S:
                raise ClusterLostError(
                    f"no SuperNode with partition-id {missing} connected within {CONNECT_TIMEOUT_S:.0f} s; "
                    "start one SuperNode for each partition-id, and check that it can reach the SuperLink"
                )
            if missing and now - last_notice > WAIT_NOTICE_S:
                last_notice = now
                text = f"waiting for SuperNodes with partition-id {missing} for {now - began:.0f} s"
                self.notice(text, kind="waiting")
            if missing:
                time.sleep(POLL_INTERVAL_S)

    def _register_supernode(self, flower_id: int, part: int, parts: int) -> None:
        if part < 0:
            raise ClusterLostError(
                "a SuperNode has no partition-id, which selects its clients; start it with "
                f"--node-config 'partition-id=K num-partitions={self.num_nodes}'"
            )
        self._num_partitions = min(parts or self.num_nodes, self.num_nodes)
        if part < self._num_partitions:
            self._flower_ids.setdefault(part, flower_id)  # if two claim the same partition, the first keeps it

    def _check_rounding(self, fields: Mapping[str, Any]) -> None:
        where = f"the SuperNode with partition-id {fields['part']}"
        if fields.get("library") != self._library:
            outdated = f"client.kernel: {where} has a fedsim without the native kernel; install the server's release"
            raise NativeLibraryError(fields.get("library_problem", outdated))
        if "hardware" in fields:
            self._hardware.add(where, fields["hardware"])
        self._mkl.add(where, fields.get(MKL_BRANCH))

    def _check_input_files_match(self, part: int, files: Sequence[Sequence[Any]]) -> None:
        """Raise an error if a Flower SuperNode has read other input files, such as data files, than the server."""
        node_inputs = [HashedInputFile(tuple(key), role, path, sha256) for key, role, path, sha256 in files]
        lines = describe_input_changes(self.inputs, node_inputs) if node_inputs else []
        if lines:
            where = f"SuperNode with partition-id {part}"
            advice = "on that machine; give it the same files as the server"
            raise InputsChangedError("\n".join(f"{where}: {line} {advice}" for line in lines))

    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Queue a batch of messages, and send those whose SuperNodes are idle."""
        for key, message in batch.items():
            node = self.get_destination_node(message)
            content = attach_publications(message.content, select_publications(self._published, node, message.content))
            self._waiting.append(_PendingNodeRequest(key, node, content, message.metadata.message_type))
        self._published = {}
        self._send_queued_messages()

    def _send_queued_messages(self) -> None:
        """Send the queued messages to Flower's SuperNodes, with at most one message in progress per SuperNode.

        Flower would process two messages to one SuperNode concurrently, and lose the changes that one of them makes to
        the SuperNode's state.
        """
        busy = {self._get_partition_id(request.node) for request in self._in_flight.values()}
        waiting = self._waiting
        self._waiting = deque()
        messages = []
        sent = []
        for request in waiting:
            part = self._get_partition_id(request.node)
            if part in busy:
                self._waiting.append(request)
                continue
            busy.add(part)
            # Several requests may share their content.
            routing = ConfigRecord({"index": request.node, **self._routing})
            content = RecordDict({**request.content, NODE_RECORD: routing})
            messages.append(Message(content, dst_node_id=self._flower_ids[part], message_type=request.kind))
            sent.append(request)
        if messages:
            self._in_flight.update(zip(self.flower_grid.push_messages(messages), sent, strict=True))

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Wait for the replies to the given messages, and return them by message id.

        If a SuperNode is lost and it held no client state, its task is sent again.
        """
        requested = set(message_ids)
        contents = self._wait_for_replies()
        self.host_seconds = {}
        for node, content in contents.values():
            self._published = {**self._published, **detach_publications(content)}
            if TIMING_RECORD in content:
                self.host_seconds[f"node-{node}"] = float(str(content.config_records.pop(TIMING_RECORD)["seconds"]))
        return {key: content for key, (_, content) in contents.items() if key in requested}

    def _wait_for_replies(self) -> dict[str, tuple[int, RecordDict]]:
        """Wait for the replies to all messages that were sent to Flower's SuperNodes and are still unanswered.

        Return {message id: (node, reply content)}, in ascending node order.
        """
        replies: dict[str, tuple[int, RecordDict]] = {}
        began = last_check = last_notice = time.monotonic()
        while self._in_flight or self._waiting:
            self.check_alive()
            self._send_queued_messages()
            pulled = list(self.flower_grid.pull_messages(list(self._in_flight)))
            # Flower delivers a reply only once, so none of these may stay in flight if a lost node ends the loop.
            requests = [self._in_flight.pop(reply.metadata.reply_to_message_id) for reply in pulled]
            for request, reply in zip(requests, pulled, strict=True):
                if not reply.has_error():
                    replies[request.key] = request.node, reply.content
                elif reply.error.code in LOST_NODE_CODES:
                    self._handle_lost_node(request, reply.error.reason)
                else:
                    raise ClusterLostError(f"node {request.node} failed: {reply.error.reason}")
            now = time.monotonic()
            if now - last_check > CONNECTION_CHECK_S:
                last_check = now
                self._check_supernodes_connected()
            if now - last_notice > WAIT_NOTICE_S:
                last_notice = now
                nodes = ", ".join(str(node) for node in sorted({request.node for request in self._in_flight.values()}))
                self.notice(f"waiting for node {nodes} for {now - began:.0f} s", kind="waiting")
            if self._in_flight:
                time.sleep(POLL_INTERVAL_S)
        return dict(sorted(replies.items(), key=lambda item: item[1][0]))

    def _check_supernodes_connected(self) -> None:
        """Check that every node with a pending reply is still connected."""
        connected = set(self.flower_grid.get_node_ids())
        for message_id, request in list(self._in_flight.items()):  # iterate over a copy, because entries are removed
            if self._flower_ids.get(self._get_partition_id(request.node)) not in connected:
                del self._in_flight[message_id]
                self._handle_lost_node(request, "its SuperNode is no longer connected")

    def _handle_lost_node(self, request: _PendingNodeRequest, reason: str | None) -> None:
        """Handle a Flower SuperNode that has disconnected, by sending its training task to a replacement SuperNode.

        Raise HostLostError instead if the lost SuperNode stored client state between rounds.
        """
        part = self._get_partition_id(request.node)
        self.has_lost_state = True
        self._flower_ids.pop(part, None)
        text = f"node {request.node} was lost: {reason}"
        if self.stateful:
            raise HostLostError(f"{text}; its clients' stored updates or models were lost with it")
        if request.attempts >= self.max_attempts:
            raise ClusterLostError(f"{text}; this happened {request.attempts} times, so check the SuperNode's log")
        self.notice(f"{text}; its work goes to the next SuperNode with partition-id {part}", kind="retry")
        request.attempts += 1
        self._wait_for_nodes()
        self.has_lost_state = False  # the node had no state to lose
        self._waiting.append(request)

    def replace_lost_hosts(self) -> None:
        """Wait until new Flower SuperNodes replace the disconnected ones, and let the others finish their tasks."""
        self._waiting.clear()
        lost = [
            key
            for key, request in self._in_flight.items()
            if self._get_partition_id(request.node) not in self._flower_ids
        ]
        for message_id in lost:
            del self._in_flight[message_id]
        self._wait_for_nodes()
        self._wait_for_replies()

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on several nodes (groups of clients), and return the results by node.

        `arguments` maps each node to the arguments of its call. `method` is the method's name: `save` or `restore` for
        checkpoints of the clients' state, or a method that only reads a value from the node.
        """
        self.check_client_state_not_lost(method)
        self._wait_for_replies()
        for node, node_arguments in arguments.items():
            if method in ("save", "restore") and node_arguments[0] is not None:
                node_arguments = (str(node_arguments[0]), *node_arguments[1:])
            content = flower_records.encode_remote_call_values(method, node_arguments)
            self._waiting.append(_PendingNodeRequest(f"{method}-{node}", node, content, MessageType.QUERY))
        answers = {
            node: flower_records.decode_remote_call_values(content)[0]
            for node, content in self._wait_for_replies().values()
        }
        self.has_lost_state = False
        return answers

    def describe_backend_settings(self) -> dict[str, Any]:
        """Return the backend's name, the number of nodes and the training method."""
        return {"kind": "flower", "nodes": self.num_nodes, "training": self.training, "hardware": self._hardware.kinds}

    def close(self) -> None:
        """Do nothing, because Flower itself shuts down the processes that train the clients."""
