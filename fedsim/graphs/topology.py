"""The built-in topologies: fixed graphs, random graphs, and graphs that change in every round."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256
from math import isqrt
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import EnvironmentInfo, ScenarioError, rng
from fedsim.core.client_names import ClientIds, ClientNames
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.config.tagged_unions import TaggedConfigUnion
from fedsim.graphs.graph import Graph, Problems, Topology, build_directed_graph, build_undirected_graph, from_networkx
from fedsim.graphs.sampled import Sampled
from fedsim.tabular.decoding import read_bytes

if TYPE_CHECKING:
    from fedsim.graphs.listed_edges import ListedEdges

Count = Annotated[int, Ge(1)]
Probability = Annotated[float, Ge(0), Le(1)]


@dataclass(frozen=True, kw_only=True)
class Ring(Topology):
    """A ring graph: every client has two neighbors."""

    kind: Literal["ring"] = "ring"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the ring graph over all clients."""
        import networkx as nx

        return from_networkx(nx.cycle_graph(world.num_clients))


@dataclass(frozen=True, kw_only=True)
class PathGraph(Topology):
    """A path graph: the clients form a line, and each is connected to the one before and after it."""

    kind: Literal["path"] = "path"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the path graph that connects the clients in the order of their ids."""
        import networkx as nx

        return from_networkx(nx.path_graph(world.num_clients))


@dataclass(frozen=True, kw_only=True)
class Star(Topology):
    """A star: client 0 is connected to every other client, and there are no other edges."""

    kind: Literal["star"] = "star"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the star graph with client 0 at its center."""
        import networkx as nx

        return from_networkx(nx.star_graph(world.num_clients - 1))  # networkx counts the leaves


@dataclass(frozen=True, kw_only=True)
class Complete(Topology):
    """The complete graph: every client is connected to every other client."""

    kind: Literal["complete"] = "complete"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the complete graph over all clients."""
        everyone = np.arange(world.num_clients, dtype=np.int64)
        return build_directed_graph(
            world.num_clients, *(ends.ravel() for ends in np.meshgrid(everyone, everyone, indexing="ij"))
        )


@dataclass(frozen=True, kw_only=True)
class Torus(Topology):
    """A communication graph in the form of a grid that wraps around at its borders: every client has four neighbors."""

    kind: Literal["torus"] = "torus"
    rows: Count | None = None
    """The number of rows, which must divide the number of clients. By default the grid is as square as possible."""

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error if the number of rows of the torus grid does not divide the number of clients."""
        if self.rows is not None and world.num_clients % self.rows:
            yield (
                "rows",
                f"the rows of the torus must divide the number of clients ({world.num_clients}), got {self.rows}",
            )

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the wrap-around grid graph, with the clients numbered row by row."""
        import networkx as nx

        count = world.num_clients
        rows = self.rows or next(r for r in range(isqrt(count), 0, -1) if count % r == 0)
        return from_networkx(nx.grid_2d_graph(rows, count // rows, periodic=True))


@dataclass(frozen=True, kw_only=True)
class Hypercube(Topology):
    """A hypercube of 2^k clients: two clients are neighbors if their ids differ in one bit."""

    kind: Literal["hypercube"] = "hypercube"

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error unless the number of clients is a power of two, as a hypercube graph requires."""
        if world.num_clients & (world.num_clients - 1):
            yield "", f"a hypercube needs 2, 4, 8, ... clients, got {world.num_clients}"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the hypercube graph over all clients."""
        import networkx as nx

        return from_networkx(nx.hypercube_graph(world.num_clients.bit_length() - 1))  # its dimension


@dataclass(frozen=True, kw_only=True)
class Regular(Topology):
    """A random graph in which every client has the same number of neighbors."""

    kind: Literal["regular"] = "regular"
    degree: Count = 8
    """The number of neighbors of each client; degree x clients must be even."""

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error if no graph on the run's clients can give every client `degree` neighbors."""
        count = world.num_clients
        if self.degree >= count or self.degree * count % 2:
            text = f"must be less than the number of clients ({count}), and degree x clients must be even"
            yield "degree", f"{text}, got {self.degree}"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw a random graph in which every client has `degree` neighbors, with the seed `key`."""
        import networkx as nx

        return from_networkx(nx.random_regular_graph(self.degree, world.num_clients, seed=key))


@dataclass(frozen=True, kw_only=True)
class TimeVaryingRegular(Regular):
    """A gossip topology with a new random graph in every round, in which all clients have equally many neighbors."""

    is_time_varying: ClassVar[bool] = True

    kind: Literal["fresh_regular"] = "fresh_regular"  # type: ignore[assignment]  # Each topology has its own name.


@dataclass(frozen=True, kw_only=True)
class ErdosRenyi(Topology):
    """A random graph in which every pair of clients is connected with the same probability (Erdos and Renyi 1959)."""

    kind: Literal["erdos_renyi"] = "erdos_renyi"
    probability: Probability
    """The probability of each edge."""

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw an Erdos-Renyi random graph over all clients, with the seed `key`."""
        import networkx as nx

        return from_networkx(nx.fast_gnp_random_graph(world.num_clients, self.probability, seed=key))


@dataclass(frozen=True, kw_only=True)
class WattsStrogatz(Topology):
    """A small-world graph: a ring lattice with some edges rewired at random (Watts and Strogatz 1998)."""

    kind: Literal["watts_strogatz"] = "watts_strogatz"
    neighbours: Annotated[int, Ge(2)] = 8
    """The number of nearest neighbors on the ring; must be even."""
    rewire: Probability = 0.1
    """The probability that an edge is rewired."""

    def find_problems(self) -> Problems:
        """Yield a validation error if the number of neighbors per client in the small-world graph is odd."""
        if self.neighbours % 2:
            yield "neighbours", f"the number of neighbors per client must be even, got {self.neighbours}"

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error unless the small-world graph has more clients than neighbors per client."""
        if self.neighbours >= world.num_clients:
            yield "neighbours", f"must be less than the number of clients ({world.num_clients}), got {self.neighbours}"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw a Watts-Strogatz small-world graph over all clients, with the seed `key`."""
        import networkx as nx

        return from_networkx(nx.watts_strogatz_graph(world.num_clients, self.neighbours, self.rewire, seed=key))


@dataclass(frozen=True, kw_only=True)
class BarabasiAlbert(Topology):
    """A scale-free graph, grown by preferential attachment (Barabasi and Albert 1999)."""

    kind: Literal["barabasi_albert"] = "barabasi_albert"
    edges: Count = 4
    """The number of edges that each new client adds."""

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error unless the Barabasi-Albert graph has more clients than edges per new client."""
        if self.edges >= world.num_clients:
            yield "edges", f"must be less than the number of clients ({world.num_clients}), got {self.edges}"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw a Barabasi-Albert scale-free graph over all clients, with the seed `key`."""
        import networkx as nx

        return from_networkx(nx.barabasi_albert_graph(world.num_clients, self.edges, seed=key))


@dataclass(frozen=True, kw_only=True)
class StochasticBlock(Topology):
    """A random graph with communities: edges are likely inside a block, and rare between (Holland et al. 1983)."""

    kind: Literal["stochastic_block"] = "stochastic_block"
    blocks: Count = 2
    """The number of communities. Clients are assigned to them in order, in nearly equal numbers."""
    inside: Probability = 0.5
    """The probability of an edge inside a block."""
    between: Probability = 0.05
    """The probability of an edge between two blocks."""

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Yield a validation error if the stochastic block graph has more communities than the run has clients."""
        if self.blocks > world.num_clients:
            yield "blocks", f"must not exceed the number of clients ({world.num_clients}), got {self.blocks}"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw a graph from the stochastic block model, with the seed `key`."""
        import networkx as nx

        sizes = [len(part) for part in np.array_split(np.arange(world.num_clients), self.blocks)]
        probabilities = np.where(np.eye(self.blocks, dtype=bool), self.inside, self.between)
        return from_networkx(nx.stochastic_block_model(sizes, probabilities.tolist(), seed=key))


@dataclass(frozen=True, kw_only=True)
class EdgeList(Topology):
    """A communication graph for gossip whose edges the user lists, in the scenario or in a file."""

    kind: Literal["edges"] = "edges"
    pairs: tuple[tuple[Annotated[int, Ge(0)], Annotated[int, Ge(0)]], ...] | None = None
    """The edges, e.g. [[0, 1], [1, 2]]; client ids from 0."""
    path: InputPath | None = None
    """A GraphML or GML file, or a table with two clients per row and perhaps the columns `type` and `time`."""
    client_ids: ClientIds | None = None
    """Whether `path` gives the data's client names, or positions from 0. By default, names are tried first."""
    directed: bool | None = None
    """Whether models go only from an edge's first client to its second. By default, they do if the file says so."""
    round_s: Annotated[float, Gt(0)] | None = None
    """For timed contacts: the seconds of a round. Round 1 begins at the first contact, and the list repeats."""
    encoding: str | None = None
    """The text encoding of `path`, such as cp1252 or utf-16, if it is not UTF-8."""

    def __post_init__(self) -> None:
        if self.round_s is not None:
            object.__setattr__(self, "is_time_varying", True)

    def find_problems(self) -> Problems:
        """Yield a validation error unless the graph's edges are given either inline (`pairs`) or in a file (`path`)."""
        if (self.pairs is None) == (self.path is None):
            yield "", "give the edges as `pairs`, or as the `path` of a file; the graph needs exactly one of the two"
        elif self.round_s is not None and self.path is None:
            yield "round_s", "needs the `path` of a file with times; `pairs` have none"

    def find_problems_in(self, world: EnvironmentInfo) -> Problems:
        """Check that every edge joins two different, existing clients."""
        if self.path is not None:
            try:
                list_edges(self, world)
            except ScenarioError as error:
                yield from (("path", line) for line in str(error).splitlines())
        pairs = np.array(self.pairs or (), np.int64).reshape(-1, 2)
        if len(pairs) and pairs.max() >= world.num_clients:
            yield "pairs", f"client ids go from 0 to {world.num_clients - 1}, got {pairs.min()} to {pairs.max()}"
        if (pairs[:, 0] == pairs[:, 1]).any():
            yield "pairs", "an edge must join two different clients"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build the graph of all listed edges, whatever their times."""
        return list_edges(self, world).union

    def get_graph(self, world: EnvironmentInfo, round: int, *, allow_disconnected: bool = False) -> Graph:
        """Return a round's graph. Timed contacts need to connect the clients only over all rounds."""
        whole = super().get_graph(world, 0 if self.round_s else round, allow_disconnected=allow_disconnected)
        edges = list_edges(self, world)
        if edges.is_directed and not (allow_disconnected or edges.is_strongly_connected):
            text = "in this directed graph, some client's model cannot reach all others"
            raise ScenarioError(f"{text}; give it more edges, or use them both ways with `directed: false`")
        return whole if self.round_s is None else edges.select_round(round)


def list_edges(topology: EdgeList, world: EnvironmentInfo) -> ListedEdges:
    """Return the edges of a scenario or its file. A file is parsed again only if it has changed."""
    content = world.input_hash
    if topology.path is not None and not content:
        content = sha256(read_bytes(resolve_path(topology.path, world.folder))).hexdigest()
    return _read_edges(topology, world.num_clients, world.client_names, world.folder, content)


@lru_cache(maxsize=8)
def _read_edges(topology: EdgeList, count: int, names: ClientNames, folder: str, input_hash: str) -> ListedEdges:
    from fedsim.graphs.listed_edges import ListedEdges, read_listed_edges

    if topology.path is None:
        pairs = np.array(topology.pairs or (), np.int64).reshape(-1, 2)
        return ListedEdges.create(count, pairs, bool(topology.directed))
    path = resolve_path(topology.path, folder)
    world = EnvironmentInfo(0, count, client_names=names)
    return read_listed_edges(path, world, topology.client_ids, topology.directed, topology.round_s, topology.encoding)


def has_directed_edges(topology: Topology, world: EnvironmentInfo) -> bool:
    """Return whether a topology lists an edge that goes only one way."""
    return isinstance(topology, EdgeList) and list_edges(topology, world).is_directed


@dataclass(frozen=True, kw_only=True)
class OnePeerExponential(Topology):
    """The one-peer exponential graph for gossip: each client receives one model per round (Ying et al. 2021).

    The difference between the ids of sender and receiver cycles through 1, 2, 4, ... over the rounds.

    With 2^k clients, the models reach exact consensus in k rounds.
    """

    is_time_varying: ClassVar[bool] = True
    has_disconnected_rounds: ClassVar[bool] = True

    kind: Literal["one_peer_exponential"] = "one_peer_exponential"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Build a round's directed gossip graph, in which each client receives from one peer.

        `key` is the round number.
        """
        count = world.num_clients
        hops = max(1, (count - 1).bit_length())
        everyone = np.arange(count, dtype=np.int64)
        return build_directed_graph(count, everyone, (everyone - (1 << (key - 1) % hops)) % max(1, count))


@dataclass(frozen=True, kw_only=True)
class RandomMatching(Topology):
    """A gossip topology that pairs the clients at random in each round. With an odd number, one has no partner."""

    is_time_varying: ClassVar[bool] = True
    has_disconnected_rounds: ClassVar[bool] = True

    kind: Literal["random_matching"] = "random_matching"

    def draw(self, world: EnvironmentInfo, key: int) -> Graph:
        """Draw the random pairs of clients that exchange models in one gossip round. `key` is the round number."""
        order = rng.create_generator(world.seed, "topology", key).permutation(world.num_clients).astype(np.int64)
        return build_undirected_graph(world.num_clients, order[: len(order) // 2 * 2].reshape(-1, 2))


BuiltInTopology = (
    Ring
    | Torus
    | Complete
    | Star
    | PathGraph
    | Hypercube
    | Regular
    | ErdosRenyi
    | WattsStrogatz
    | BarabasiAlbert
    | StochasticBlock
    | EdgeList
    | OnePeerExponential
    | RandomMatching
    | TimeVaryingRegular
    | Sampled
)
AnyTopology = Annotated[BuiltInTopology, TaggedConfigUnion("kind")]
