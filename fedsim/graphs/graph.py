"""The graph of clients, and the base class of topologies.

A graph is a set of arcs (receiver, sender). An undirected graph holds both directions of every edge; only
`one_peer_exponential` is directed. A random graph is redrawn, up to 100 times, until it is connected.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError, World, rng
from fedsim.core.config.inputs import hash_input, iterate_input_files
from fedsim.core.contracts import Ids

if TYPE_CHECKING:
    import networkx as nx

Problems = Iterator[tuple[str, str]]
ATTEMPTS = 100
"""How many times a random graph is drawn before fedsim reports that it is disconnected."""


@dataclass(frozen=True)
class Graph:
    """Arcs between N clients, sorted by (receiver, sender), without self-loops or duplicates.

    Attributes
    ----------
    receivers, senders : (E,) the two ends of each arc. Models flow from sender to receiver.
    """

    num_clients: int
    receivers: Ids
    senders: Ids

    @property
    def in_degrees(self) -> Ids:
        """The number of neighbors that each client receives from, (N,)."""
        return np.bincount(self.receivers, minlength=self.num_clients)

    @property
    def out_degrees(self) -> Ids:
        """The number of neighbors that each client sends to, (N,)."""
        return np.bincount(self.senders, minlength=self.num_clients)

    def select_arcs(self, kept: npt.NDArray[np.bool_]) -> Graph:
        """Return the subgraph of the arcs selected by the mask `kept` (E,)."""
        return Graph(self.num_clients, self.receivers[kept], self.senders[kept])

    def num_components(self) -> int:
        """Return the number of connected components, ignoring the direction of arcs."""
        import networkx as nx

        graph = nx.empty_graph(self.num_clients)
        graph.add_edges_from(zip(self.receivers.tolist(), self.senders.tolist(), strict=True))
        return int(nx.number_connected_components(graph))


def build_directed(num_clients: int, receivers: Ids, senders: Ids) -> Graph:
    """Build a graph from arcs in any order. Self-loops and duplicates are dropped."""
    codes = np.unique((receivers * num_clients + senders)[receivers != senders])  # one sortable number per arc
    return Graph(num_clients, *np.divmod(codes, max(1, num_clients)))


def build_undirected(num_clients: int, pairs: npt.NDArray[np.int64]) -> Graph:
    """Build a graph from edges (E, 2). Each edge becomes two arcs."""
    return build_directed(
        num_clients, np.concatenate([pairs[:, 0], pairs[:, 1]]), np.concatenate([pairs[:, 1], pairs[:, 0]])
    )


def from_networkx(graph: nx.Graph[Any]) -> Graph:
    """Convert a networkx graph. Its nodes, in sorted order, become clients 0, 1, 2, ..."""
    place = {node: number for number, node in enumerate(sorted(graph))}
    pairs = [(place[a], place[b]) for a, b in graph.edges]
    return build_undirected(len(place), np.array(pairs, np.int64).reshape(-1, 2))


@dataclass(frozen=True, kw_only=True)
class Topology(ABC):
    """A kind of graph. Each subclass has a field `kind`, which selects it in `topology: {kind: ...}`."""

    changes: ClassVar[bool] = False
    """Whether the graph changes from round to round."""
    sparse: ClassVar[bool] = False
    """Whether the graph of a single round may be disconnected, because only the sequence of graphs is connected."""

    kind: str
    """The name of this topology."""

    @abstractmethod
    def draw(self, world: World, key: int) -> Graph:
        """Return the graph. `key` is the random seed, or the round (from 1) for a `sparse` topology."""

    def problems(self) -> Problems:
        """Yield (key, message) for options that contradict each other."""
        yield from ()

    def problems_in(self, world: World) -> Problems:
        """Yield (key, message) for options that do not fit the number of clients, and for unusable files."""
        yield from ()

    def graph(self, world: World, round: int, *, allow_disconnected: bool = False) -> Graph:
        """Return the graph of a round. It depends only on the seed and the round.

        Raises
        ------
        ScenarioError : the graph is disconnected and `allow_disconnected` is false.
        """
        number = round if self.changes else 0
        # Hash the input files here only if the caller has not done so.
        held = world.content or "".join(hash_input(file).sha256 for file in iterate_input_files(self, world.folder))
        return _draw_graph(self, world.seed, world.num_clients, world.folder, held, number, allow_disconnected)


@lru_cache(maxsize=8)
def _draw_graph(
    topology: Topology, seed: int, num_clients: int, folder: str, held: str, number: int, anyhow: bool
) -> Graph:
    """Draw a graph. `held` is the hash of its input file, so that the cache misses when the file changes."""
    world = World(seed, num_clients, folder=folder)
    if topology.sparse:
        return topology.draw(world, number)
    for attempt in range(ATTEMPTS):
        # networkx passes the seed to NumPy's legacy generator, which takes 32 bits.
        graph = topology.draw(world, rng.digest(seed, "topology", number, attempt) & 0xFFFFFFFF)
        if anyhow or graph.num_components() <= 1:
            return graph
    parts = graph.num_components()
    text = f"this {topology.kind} graph is disconnected: it falls into {parts} parts; give it more edges"
    raise ScenarioError(text)
