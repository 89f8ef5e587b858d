"""The communication graph between clients, and the base class of topologies.

A graph is a set of arcs, which are directed edges (receiver, sender). An undirected graph holds both directions of
every edge. A random graph is redrawn, up to 100 times, until it is connected.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, ScenarioError, rng
from fedsim.core.client_names import ClientNames
from fedsim.core.config.input_files import hash_input_file, iterate_input_files
from fedsim.core.contracts import Ids

if TYPE_CHECKING:
    import networkx as nx

MAX_ISOLATED_FRACTION = 1 / 3 + 1e-9
"""If more clients have no neighbor in a round, models hardly mix. A mean of thirds may round up."""
Problems = Iterator[tuple[str, str]]
ATTEMPTS = 100
"""How many times a random graph is drawn before fedsim reports that it is disconnected."""


@dataclass(frozen=True)
class Graph:
    """A communication graph between clients, as directed edges (arcs) without self-loops or duplicates.

    Attributes
    ----------
    num_clients : the number of clients.
    receivers, senders : the two ends of each arc, sorted by receiver and then sender. Models flow to the receiver.
    """

    num_clients: int
    receivers: Ids
    senders: Ids

    @staticmethod
    def empty(num_clients: int) -> Graph:
        return Graph(num_clients, np.zeros(0, np.int64), np.zeros(0, np.int64))

    @property
    def in_degrees(self) -> Ids:
        """For each client, the number of neighbors from which it receives models in gossip training."""
        return np.bincount(self.receivers, minlength=self.num_clients)

    @property
    def out_degrees(self) -> Ids:
        """For each client, the number of neighbors to which it sends its model in gossip training."""
        return np.bincount(self.senders, minlength=self.num_clients)

    def select_edges(self, mask: npt.NDArray[np.bool_]) -> Graph:
        """Return the subgraph with only the directed edges that a boolean mask selects."""
        return Graph(self.num_clients, self.receivers[mask], self.senders[mask])

    def count_connected_components(self) -> int:
        """Return the number of connected components, ignoring the direction of arcs."""
        import networkx as nx

        graph = nx.empty_graph(self.num_clients)
        graph.add_edges_from(zip(self.receivers.tolist(), self.senders.tolist(), strict=True))
        return int(nx.number_connected_components(graph))


def mark_clients(clients: Ids, num_clients: int) -> npt.NDArray[np.bool_]:
    """Return the mask (N,) of some clients. Indexing it is several times as fast as `np.isin`."""
    mask = np.zeros(num_clients, bool)
    mask[np.asarray(clients, np.int64)] = True
    return mask


def has_one_way_edge(graph: Graph) -> bool:
    """Return whether an arc lacks its reverse."""
    count = graph.num_clients
    return not np.isin(graph.senders * count + graph.receivers, graph.receivers * count + graph.senders).all()


def build_directed_graph(num_clients: int, receivers: Ids, senders: Ids) -> Graph:
    """Build a graph from directed edges in any order. Self-loops and duplicates are dropped."""
    codes = np.unique((receivers * num_clients + senders)[receivers != senders])  # one sortable number per arc
    return Graph(num_clients, *np.divmod(codes, max(1, num_clients)))


def build_undirected_graph(num_clients: int, pairs: npt.NDArray[np.int64]) -> Graph:
    """Build a graph from pairs of client ids. Each pair becomes one directed edge in each direction."""
    return build_directed_graph(
        num_clients, np.concatenate([pairs[:, 0], pairs[:, 1]]), np.concatenate([pairs[:, 1], pairs[:, 0]])
    )


def from_networkx(graph: nx.Graph[Any]) -> Graph:
    """Convert a networkx graph. Its nodes, in sorted order, become clients 0, 1, 2, ..."""
    client_of = {node: number for number, node in enumerate(sorted(graph))}
    pairs = [(client_of[a], client_of[b]) for a, b in graph.edges]
    return build_undirected_graph(len(client_of), np.array(pairs, np.int64).reshape(-1, 2))


@dataclass(frozen=True, kw_only=True)
class Topology(ABC):
    """Base class of communication graphs for gossip. A scenario selects one with `topology: {kind: ...}`."""

    is_time_varying: ClassVar[bool] = False
    """Whether the graph changes from round to round."""
    has_disconnected_rounds: ClassVar[bool] = False
    """Whether the graph of a single round may be disconnected, because only the sequence of graphs is connected."""

    kind: str
    """The name of this topology."""

    @abstractmethod
    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the communication graph over all clients, for gossip training.

        For most topologies, `key` is the random seed of the graph. It is the round number for topologies that connect
        the clients only over several rounds, such as one that forms new pairs of clients in each round.
        """

    def find_problems(self) -> Problems:
        """Yield a (scenario key, error message) pair for each invalid or conflicting option of the topology."""
        yield from ()

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a (scenario key, error message) pair for each topology option that does not fit the run.

        An option may not fit the number of clients, or may name a file that cannot be used.
        """
        yield from ()

    def get_graph(self, world: EnvironmentInfo, round: int, *, allow_disconnected: bool = False) -> Graph:
        """Return the communication graph of a round. It depends only on the seed and the round.

        Raises
        ------
        ScenarioError : the graph is disconnected and `allow_disconnected` is false.
        """
        number = round if self.is_time_varying else 0
        # Hash the input files here only if the caller has not done so.
        input_hash = world.input_hash or "".join(
            hash_input_file(file).sha256 for file in iterate_input_files(self, world.folder)
        )
        return _generate_topology_graph(
            self,
            world.seed,
            world.num_clients,
            world.client_names,
            world.folder,
            input_hash,
            number,
            allow_disconnected,
        )


@lru_cache(maxsize=8)
def _generate_topology_graph(
    topology: Topology,
    seed: int,
    num_clients: int,
    names: ClientNames,
    folder: str,
    input_hash: str,
    number: int,
    allow_disconnected: bool,
) -> Graph:
    """Build the communication graph for gossip, and cache it. A random graph is redrawn until it is connected."""
    # `input_hash` is part of the cache key, so that a changed edge list file is read again.
    world = EnvironmentInfo(seed, num_clients, folder=folder, input_hash=input_hash, client_names=names)
    if topology.has_disconnected_rounds:
        return topology.draw(world, number)
    for attempt in range(ATTEMPTS):
        # networkx passes the seed to NumPy's legacy generator, which takes 32 bits.
        graph = topology.draw(world, rng.derive_rng_key(seed, "topology", number, attempt) & 0xFFFFFFFF)
        if allow_disconnected or graph.count_connected_components() <= 1:
            return graph
    parts = graph.count_connected_components()
    text = f"this {topology.kind} graph is disconnected: it falls into {parts} parts; give it more edges"
    raise ScenarioError(text)
