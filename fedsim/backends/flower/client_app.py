"""A Flower `ClientApp` that runs fedsim's nodes.

Flower may deliver each message to a different process, so a node cannot keep anything in memory. Its clients' stored
updates and state are loaded from `Context.state` before each message, and saved there afterward.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from time import perf_counter
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedsim.backends import arrays, records
from fedsim.backends.host import Host
from fedsim.clients.custom.states import ClientStateStore
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node
from fedsim.core.config.inputs import HashedInput
from fedsim.core.sums import DELTA
from fedsim.system.remote_folder import CheckpointURL, call_node_method

NODE = "node"
TIMING = "timing"
WHERE = "where"
NOWHERE = -1
QUERIES = ("audit", "get_lane_size", "find_personalized_clients", "read_client_tensors", "evaluate_clients")
"""The methods of a node that the server may call. Each argument and the result is an array or a JSON value."""


class NodeApp(ClientApp):
    """Runs one or more nodes of a run, in whichever process Flower chooses.

    Parameters
    ----------
    host : returns the `Host` with the nodes' clients, given the context. It is called for every message.
    read : returns the input files that this process has read, if it loads its own data.
    """

    def __init__(
        self, host: Callable[[Context], Host], read: Callable[[Context], Sequence[HashedInput]] = lambda context: ()
    ) -> None:
        super().__init__()
        self.host = host
        self.read = read

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle one message: a query for this SuperNode's partition, a call of a node's method, or a training task."""
        content = message.content
        if records.RECORD in content:
            action, _, _ = records.unpack(content)
            if action == WHERE:
                config = context.node_config
                files = [[list(one.key), one.role, one.path, one.sha256] for one in self.read(context)]
                place = {
                    "files": files,
                    "part": config.get("partition-id", NOWHERE),
                    "parts": config.get("num-partitions", 0),
                }
                return Message(records.pack(WHERE, place), reply_to=message)
        # The grid adds this record for routing, so remove it before the node sees the message.
        index = int(str(content.config_records.pop(NODE)["index"]))
        host = self.host(context)
        node = host.nodes[index]
        _load_state(node, host, context)
        if records.RECORD in content:
            answer = _call_node_method(node, action, records.unpack_values(content))
        else:
            began = perf_counter()
            answer = host.handle(index, content)
            answer[TIMING] = ConfigRecord({"seconds": perf_counter() - began})
        for part, key in _list_persistent_parts(node):
            context.state[key] = arrays.record(**part.snapshot())
        return Message(answer, reply_to=message)


def _load_state(node: Node, host: Host, context: Context) -> None:
    """Load a node's stored updates and client state from the context."""
    if node.states is not None:
        node.states = type(node.states)()
    for part, key in _list_persistent_parts(node):
        part.clear()
        if key in context.state:
            part.load_snapshot({name: array.numpy() for name, array in context.state.array_records[key].items()})


def _list_persistent_parts(node: Node) -> list[tuple[Memory | ClientStateStore, str]]:
    """Return a node's persistent client data, each part with its key in the context."""
    kept: list[tuple[Memory | ClientStateStore, str]] = [
        (one, _build_state_key(node.index, name)) for name, one in node.memories.items()
    ]
    return kept if node.states is None else [*kept, (node.states, f"states-{node.index}")]


def _build_state_key(node: int, name: str) -> str:
    return f"memory-{node}" if name == DELTA else f"memory-{node}.{name}"


def _call_node_method(node: Node, action: str, values: list[Any]) -> RecordDict:
    """Call a node's `save` or `restore` method, or one of `QUERIES`."""
    assert action in ("save", "restore", *QUERIES), (
        f"a node that runs under Flower does not support the action {action!r}"
    )
    if action not in QUERIES and values[0] is not None:
        values[0] = CheckpointURL(values[0]) if "://" in values[0] else Path(values[0])
    return records.pack_values(action, [call_node_method(node, action, values)])


class StoredHost:
    """Builds the `Host` of a Flower simulation once per process, from the settings and data in Ray's object store."""

    def __init__(self, plan: Any, data: Any, num_nodes: int) -> None:
        self.plan, self.data, self.num_nodes = plan, data, num_nodes

    def __call__(self, context: Context) -> Host:
        """Return this process's host."""
        return _get_cached_host(self.plan, self.data, self.num_nodes)


@lru_cache(maxsize=1)  # a process serves one run at a time, so the previous host is released
def _get_cached_host(plan: Any, data: Any, num_nodes: int) -> Host:
    import ray

    return Host(ray.get(plan), ray.get(data), range(num_nodes))
