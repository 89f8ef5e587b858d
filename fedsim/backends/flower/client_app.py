"""A Flower `ClientApp` that trains fedsim's nodes, each of which is a fixed group of simulated clients.

Flower may deliver each message to a different process, so a node cannot keep anything in memory. Its clients' stored
updates and state are loaded from `Context.state` before each message, and saved there afterward.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from time import perf_counter
from typing import Any

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict
from flwr.clientapp import ClientApp

from fedsim.backends import flower_arrays, flower_records
from fedsim.backends.flower import publications
from fedsim.backends.host import Host
from fedsim.backends.host_checks import NativeLibraryError, describe_hardware, require_library
from fedsim.clients import mkl
from fedsim.clients.gossip.node import GossipNode
from fedsim.clients.node import Node
from fedsim.clients.queries import QUERIES, call_node
from fedsim.core.config.input_files import HashedInputFile
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

NODE_RECORD = "node"
TIMING_RECORD = "timing"
PARTITION_QUERY = "where"
MKL_BRANCH = "mkl_branch"
NO_PARTITION = -1
QUERY_METHODS = ("sum_stored_vectors", "read_stored_columns", "read_models", "get_lane_size", "discard_round", *QUERIES)
"""What the server may ask a node, besides checkpoints."""


class NodeClientApp(ClientApp):
    """A Flower ClientApp that trains one or more groups of fedsim clients (nodes), in whichever process Flower chooses.

    Parameters
    ----------
    get_host : returns the `Host` that trains the clients, given Flower's context. It is called for every message.
    get_input_files : returns the input files that this process has read, if it loads its own data.
    """

    def __init__(
        self,
        get_host: Callable[[Context], Host],
        get_input_files: Callable[[Context], Sequence[HashedInputFile]] = lambda context: (),
    ) -> None:
        super().__init__()
        self.get_host = get_host
        self.get_input_files = get_input_files

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle one message from the server and return the reply.

        The message is a task, a command, a call of a node's method, or a request for this SuperNode's partition id.
        """
        content = message.content
        if flower_records.ACTION_RECORD in content:
            action, values, _ = flower_records.decode_node_command(content)
            if action == PARTITION_QUERY:
                branch = mkl.fix_host_branch(values.get(MKL_BRANCH))
                description = self._describe_node(context, values.get("library")) | {MKL_BRANCH: branch}
                return Message(flower_records.encode_node_command(PARTITION_QUERY, description), reply_to=message)
        # The grid adds this record for routing, so remove it before the node sees the message.
        routing = content.config_records.pop(NODE_RECORD)
        index = int(str(routing["index"]))
        if MKL_BRANCH in routing:
            mkl.fix_branch(str(routing[MKL_BRANCH]))
        host = self.get_host(context)
        if routing.get("library"):
            require_library(str(routing["library"]), "this SuperNode")
        elif "library" in routing:
            host = host.without_library
        node = host.nodes[index]
        _load_client_state(node, context)
        if message.metadata.message_type == MessageType.QUERY:
            reply = _call_node_method(node, action, flower_records.decode_remote_call_values(content))
        else:
            began = perf_counter()
            reply = _run_task_or_command(host, index, content)
            reply[TIMING_RECORD] = ConfigRecord({"seconds": perf_counter() - began})
        _save_client_state(node, context)
        return Message(reply, reply_to=message)

    def _describe_node(self, context: Context, library: str | None) -> dict[str, Any]:
        part = context.node_config.get("partition-id", NO_PARTITION)
        description = {
            "part": part,
            "parts": context.node_config.get("num-partitions", 0),
            "hardware": describe_hardware("cpu"),
        }
        try:
            require_library(library, f"the SuperNode with partition-id {part}")
        except NativeLibraryError as error:
            return description | {"library_problem": str(error)}
        files = [[list(file.key), file.role, file.path, file.sha256] for file in self.get_input_files(context)]
        return description | {"files": files, "library": library}


def _run_task_or_command(host: Host, node: int, content: RecordDict) -> RecordDict:
    if not flower_records.is_node_command(content):
        return host.handle(node, content)
    (reply,), published = host.run_commands([(node, content)], [publications.detach_publications(content)])
    return publications.attach_publications(reply, published)


def _save_client_state(node: Node, context: Context) -> None:
    for key, part in node.store.list_named_parts():
        context.state[key] = flower_arrays.build_array_record(**part.snapshot())
    if isinstance(node, GossipNode):
        context.state[f"inbox-{node.index}"] = publications.encode_models(node.inbox)


def _load_client_state(node: Node, context: Context) -> None:
    if isinstance(node, GossipNode):
        if f"inbox-{node.index}" not in context.state:
            # The node's first message finds the initial models.
            node.restore(None, 0)
            return
        node.inbox = publications.decode_models(context.state.array_records[f"inbox-{node.index}"])
    for key, part in node.store.list_named_parts():
        part.clear()
        if key in context.state:
            part.load_snapshot({name: array.numpy() for name, array in context.state.array_records[key].items()})


def _call_node_method(node: Node, action: str, values: list[Any]) -> RecordDict:
    assert action in ("save", "restore", *QUERY_METHODS), (
        f"a node that runs under Flower does not support the action {action!r}"
    )
    if action not in QUERY_METHODS and values[0] is not None:
        values[0] = RemoteCheckpointFolder(values[0]) if "://" in values[0] else Path(values[0])
    return flower_records.encode_remote_call_values(action, [call_node(node, action, values)])


class CachedHostFactory:
    """Builds one `Host` in each process of Flower's simulation, from the settings and data in Ray's object store."""

    def __init__(self, plan: Any, data: Any, num_nodes: int) -> None:
        self.plan = plan
        self.data = data
        self.num_nodes = num_nodes

    def __call__(self, context: Context) -> Host:
        """Return the object that trains clients in this process (a `Host`). It is built on the first call."""
        return _get_cached_host(self.plan, self.data, self.num_nodes)


@lru_cache(maxsize=1)  # a process serves one run at a time, so the previous host is released
def _get_cached_host(plan: Any, data: Any, num_nodes: int) -> Host:
    import ray

    return Host(ray.get(plan), ray.get(data), range(num_nodes))
