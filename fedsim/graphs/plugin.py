"""Load a custom topology for gossip: a function of the round and the present clients that returns their edges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, get_args

import numpy as np

from fedsim.core import EnvironmentInfo, rng
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Ids
from fedsim.graphs.graph import Graph, build_directed_graph, build_undirected_graph
from fedsim.graphs.sampled import TopologyAmongPresent
from fedsim.graphs.topology import BuiltInTopology
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config
from fedsim.plugins.functions import PluginFunction
from fedsim.plugins.reference import PluginRef


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's function, and return its config class for `strategy.topology`."""
    function = PluginFunction(
        extension_point, plugin_ref, ("round", "present"), ("rng", "num_clients"), foreign="models"
    )

    def draw_among(self: Any, world: EnvironmentInfo, round: int, present: Ids) -> Graph:
        if len(present) < 2:
            return Graph.empty(world.num_clients)
        generator = rng.create_generator(world.seed, "topology.plugin", round)
        edges = function.call(
            self.options(), (world.seed, round), round, present.copy(), rng=generator, num_clients=world.num_clients
        )
        graph = _read_graph(function, edges, world.num_clients, round)
        return graph.select_edges(np.isin(graph.senders, present) & np.isin(graph.receivers, present))

    methods = {"draw_among": draw_among}
    return build_plugin_config(
        extension_point, plugin_ref, "kind", TopologyAmongPresent, options=function.options, methods=methods
    )


def _read_graph(function: PluginFunction, edges: Any, num_clients: int, round: int) -> Graph:
    is_networkx = hasattr(edges, "is_directed")
    expected = f"in round {round}, it must return pairs of client IDs or a NetworkX graph on them, got"
    try:
        pairs = np.array(list(edges.edges() if is_networkx else edges))
    except (TypeError, ValueError):
        raise function.build_error(f"{expected} {edges!r:.80}") from None
    if not len(pairs):
        return Graph.empty(num_clients)
    if pairs.shape[1:] != (2,) or pairs.dtype.kind not in "iu":
        raise function.build_error(f"{expected} {pairs[:5].tolist()!r:.80}")
    if pairs.min() < 0 or pairs.max() >= num_clients:
        text = f"client IDs go from 0 to {num_clients - 1}, got {pairs.min()} to {pairs.max()} in round {round}"
        raise function.build_error(text)
    pairs = pairs.astype(np.int64)
    if is_networkx and edges.is_directed():
        return build_directed_graph(num_clients, receivers=pairs[:, 1], senders=pairs[:, 0])
    return build_undirected_graph(num_clients, pairs)


def get_catalog() -> Mapping[str, type]:
    """Return the built-in topologies by name."""
    return {cls.kind: cls for cls in get_args(BuiltInTopology)}


EXTENSION_POINT = ExtensionPoint(
    "fedsim.topologies",
    "a topology: a function of (round, present) that returns pairs of clients or a NetworkX graph",
    build_config_class,
)
GossipTopology = Annotated[BuiltInTopology, OneOf("kind", get_catalog, EXTENSION_POINT)]
