"""A self-repellent random walk: a token moves over a graph of clients, and the client that holds it trains.

Hu, Doshi and Eun, "Accelerating distributed stochastic optimization via self-repellent random walks", ICLR 2024, arXiv
2401.09665 (SA-SRRW). P is the Metropolis walk on the graph: P_ij = 1 / max(d_i, d_j) for neighbors with degrees d_i
and d_j, and P_ii is the rest of row i. Its stationary distribution is uniform, mu_j = 1/N. After n steps, X_n is the
token's position and x_n holds the running visit frequencies, starting at x_0 = mu. The transition matrix K is:

    K_ij[x] = P_ij (x_j / mu_j)^-alpha / sum_k P_ik (x_k / mu_k)^-alpha
    X_{n+1} ~ row X_n of K[x_n],      x_{n+1} = x_n + gamma_{n+1} (e_{X_{n+1}} - x_n),      gamma_n = (n + 1)^-gamma

Round n trains client X_n, which the token has just reached. For every x, K[x] is reversible with respect to
pi_i[x] proportional to mu_i r_i sum_j P_ij r_j, r = (x / mu)^-alpha. With `gamma: 1`, and P symmetric with eigenvalues
1 = l_1 > l_2 >= ... >= l_N, the visits spread as (the paper's Theorem 3.3, with mu uniform)

    T tr Cov(x_T)  ->  (1/N) sum_{k >= 2} (1 + l_k) / ((1 - l_k) (2 alpha (1 + l_k) + 1))

so that a larger alpha samples more evenly. Powers are computed in log space, so a large alpha cannot overflow.

A model whose learning rate falls as n^-b gains more, if x follows the visits faster than the model does:
0.5 < gamma < b <= 1. Let f_T be the shares of the first T visits, which is the model of a quadratic problem at the rate
1/n. Near mu, pi[x] - mu = -alpha (I + P) (x - mu). Over T steps, the sum of x - mu approaches T (f_T - mu). So along
the k-th eigenvector, (1 + alpha (1 + l_k)) (f_T - mu) is the error of the plain walk, and

    T E|f_T - mu|^2  ->  (1/N) sum_{k >= 2} (1 + l_k) / ((1 - l_k) (1 + alpha (1 + l_k))^2)

This falls as 1/alpha^2. It holds once T^(b - gamma) is well above alpha.

Several tokens share x: all move by the same K[x], then x moves toward the mean of their positions. If two tokens
meet, that client occurs once in the cohort and counts twice in x. (The paper has one token.)
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Le

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import UNKNOWN
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import create_generator
from fedsim.graphs.graph import Graph
from fedsim.graphs.topology import AnyTopology, EdgeList, Ring, has_directed_edges, list_edges
from fedsim.participation.config import Participation, prefix_error_keys_with_section
from fedsim.participation.membership import NamedGroupEnvironment, get_file_scope

STEPS_PER_BLOCK = 1024
"""The number of random-walk steps whose random numbers are generated at once. The state before each such block is
cached."""
MIN_VISIT_FREQUENCY = np.finfo(np.float64).tiny
"""The lower bound for a client's visit frequency, which would otherwise underflow to zero."""


class RandomWalkTransitions:
    """The transition probabilities of a self-repellent random walk over a graph of clients.

    The walk selects the client that trains next, and prefers neighbors that it has rarely visited.
    """

    def __init__(self, graph: Graph, alpha: float) -> None:
        degrees = graph.in_degrees
        columns = np.arange(len(graph.receivers)) - np.repeat(np.cumsum(degrees) - degrees, degrees)
        width = int(degrees.max(initial=0)) + 1
        # Each row lists the neighbors in ascending order, then the client itself. Padding has probability 0.
        self.neighbors = np.repeat(np.arange(graph.num_clients)[:, None], width, axis=1)
        self.neighbors[graph.receivers, columns] = graph.senders
        probabilities = np.zeros((graph.num_clients, width))
        probabilities[graph.receivers, columns] = 1.0 / np.maximum(degrees[graph.receivers], degrees[graph.senders])
        probabilities[np.arange(graph.num_clients), degrees] = np.maximum(0.0, 1.0 - probabilities.sum(axis=1))
        probabilities[probabilities < 1e-12] = 0.0  # 1 - 3 (1/3) is not quite 0
        self.base_probabilities = probabilities
        with np.errstate(divide="ignore"):
            self._logs = np.log(probabilities)
        self._alpha = alpha

    def compute_move_probabilities(self, x: Vector, positions: npt.NDArray[np.int64]) -> Vector:
        """Return the probabilities that a random walk moves from its current client to each neighboring client.

        `positions` holds the current client of each walk. `x` holds how frequently each client has been visited, with
        shape (..., clients). The result has shape (..., neighbors).
        """
        neighbors = self.neighbors[positions]
        logs = self._logs[positions] - self._alpha * np.log(
            np.maximum(np.take_along_axis(x, neighbors, axis=-1), MIN_VISIT_FREQUENCY)
        )
        weights = np.exp(logs - logs.max(axis=-1, keepdims=True))
        row: Vector = weights / weights.sum(axis=-1, keepdims=True)
        return row

    def move_walkers(self, x: Vector, positions: npt.NDArray[np.int64], numbers: Vector) -> npt.NDArray[np.int64]:
        """Move each random walk one step on the graph of clients, and return the clients that the walks reach.

        `numbers` holds one uniform random number per walk, which picks the next client.
        """
        cumulative = np.cumsum(self.compute_move_probabilities(x, positions), axis=-1)
        # A row may sum to just below 1, so limit the choice to its last entry with positive probability.
        limit = (self.base_probabilities[positions] > 0) * np.arange(1, self.base_probabilities.shape[1] + 1)
        step = np.minimum((cumulative <= numbers[..., None]).sum(axis=-1), limit.max(axis=-1) - 1)
        return np.take_along_axis(self.neighbors[positions], step[..., None], axis=-1)[..., 0]


class RandomWalkProcess:
    """A participation process in which random walks move over a graph of clients, and the visited clients train.

    Each walk moves to its next client once per round.
    """

    # To compute a round, the simulation continues from the nearest earlier round in the cache.

    probabilities: None = None

    def __init__(self, seed: int, steps: RandomWalkTransitions, tokens: int, gamma: float) -> None:
        self.seed = seed
        self.tokens = tokens
        self.gamma = gamma
        self._steps = steps
        count = len(steps.base_probabilities)
        positions = create_generator(seed, "participation.walk.start").integers(count, size=tokens)
        self._starts = [(np.full(count, 1.0 / count), positions.astype(np.int64))]  # before rounds 1, 1025, 2049, ...
        self._cache: tuple[int, Vector, Ids] = (0, *self._starts[0])
        self._numbers: tuple[int, Vector] = (-1, np.zeros((0, tokens)))

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return len(self._steps.base_probabilities)

    def cohort(self, round: int) -> Ids:
        """Return the IDs of the clients that the random walk visits in a round."""
        return np.unique(self.get_visit_rates_and_walker_positions(round)[1])

    def get_visit_rates_and_walker_positions(self, round: int) -> tuple[Vector, Ids]:
        """Return the state of the random walks that select the participants, after a given round.

        The state consists of each client's share of all visits so far, and the current client of each walk. Round 0
        gives the initial state.
        """
        block = min(max(0, round - 1) // STEPS_PER_BLOCK, len(self._starts) - 1)
        cached_round = block * STEPS_PER_BLOCK
        x, positions = self._starts[block]
        if cached_round <= self._cache[0] <= round:
            cached_round, x, positions = self._cache
        x = x.copy()
        for step in range(cached_round + 1, round + 1):
            positions = self._steps.move_walkers(
                np.broadcast_to(x, (self.tokens, len(x))), positions, self._draw_uniform_per_walker(step)
            )
            rate = (step + 1.0) ** -self.gamma
            x *= 1.0 - rate
            np.add.at(x, positions, rate / self.tokens)  # `+=` would count two tokens in one place once
            if step % STEPS_PER_BLOCK == 0 and step // STEPS_PER_BLOCK == len(self._starts):
                self._starts.append((x.copy(), positions))
        self._cache = (round, x, positions)
        return x.copy(), positions

    def _draw_uniform_per_walker(self, step: int) -> Vector:
        block, offset = divmod(step - 1, STEPS_PER_BLOCK)
        if self._numbers[0] != block:
            drawn = create_generator(self.seed, "participation.walk", block).random((STEPS_PER_BLOCK, self.tokens))
            self._numbers = (block, drawn)
        row: Vector = self._numbers[1][offset]
        return row


@dataclass(frozen=True, kw_only=True)
class Walk(Participation):
    """A random walk over a graph of clients selects one client per round, and avoids often visited clients (SA-SRRW).

    In each round, the walk moves along the graph, and the client that it reaches is the only participant. The option
    `alpha` sets how strongly the walk avoids visited clients. With `alpha: 0`, it is a plain Metropolis-Hastings walk.
    In the long run, all clients are visited equally often. The probabilities of single rounds are unknown.

    To get the algorithm of Hu, Doshi and Eun (ICLR 2024), also set `strategy: {name: fedavg, normalise: participants}`
    and use a learning rate schedule (`client.schedule`) of kind `power`. Their theorem on the faster convergence needs
    0.5 < `gamma` < `exponent` <= 1.
    """

    kind: Literal["walk"] = "walk"
    topology: AnyTopology = field(default_factory=Ring)
    """The graph of clients on which the random walk moves. It is written as for gossip: `{kind: ring}`, `{kind:
    regular, degree: 8}` or `{kind: edges, pairs: [[0, 1], ...]}`."""
    alpha: Annotated[float, Ge(0)] = 5.0
    """How strongly the random walk avoids clients that it has visited often. With 0, it does not avoid them."""
    tokens: Annotated[int, Ge(1)] = 1
    """The number of random walks that run at the same time. Each one selects one client per round."""
    gamma: Annotated[float, Gt(0.5), Le(1)] = 0.8
    """How long the random walk remembers past visits. Step n updates the visit frequencies at the rate (n + 1)^-gamma,
    so 1 weights all visits equally."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> RandomWalkProcess:
        """Build the graph of clients and the random walk on it."""
        self.raise_if_invalid(world)
        return RandomWalkProcess(
            world.seed, RandomWalkTransitions(self._build_graph(world), self.alpha), self.tokens, self.gamma
        )

    @property
    def has_one_client_per_round(self) -> bool:
        """Whether only one client trains in each round, which is the case with a single random walk."""
        return self.tokens == 1

    def _restrict_topology(self, world: EnvironmentInfo) -> AnyTopology:
        """In a named group, keep a file's edges between the members."""
        topology = self.topology
        if not (isinstance(world, NamedGroupEnvironment) and isinstance(topology, EdgeList) and topology.path):
            return topology
        edges = list_edges(topology, world.outer)
        arcs = world.renumber(np.column_stack([edges.senders, edges.receivers])).tolist()
        return EdgeList(pairs=tuple((a, b) for a, b in arcs if UNKNOWN not in (a, b)), directed=True)

    def _build_graph(self, world: EnvironmentInfo) -> Graph:
        try:
            topology = self._restrict_topology(world)
            if has_directed_edges(topology, world):
                raise ScenarioError("a Metropolis walk must be able to step back; set `directed: false`")
            return topology.get_graph(world, 0)
        except ScenarioError as error:
            raise ScenarioError(f"participation.topology: {error}") from error

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the client graph of the random walk is invalid or changes between rounds."""
        yield from prefix_error_keys_with_section("topology", self.topology.find_problems())
        if isinstance(self.topology, EdgeList) and self.topology.round_s is not None:
            yield "topology.round_s", "a random walk needs a fixed graph; remove this key"
        elif self.topology.is_time_varying:
            text = f"a random walk needs a fixed graph, but {self.topology.kind} draws a new one in each round"
            yield "topology.kind", text

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the random walk over the clients does not fit the number of clients.

        For example, the graph of clients is disconnected, or there are more walkers (`tokens`) than clients.
        """
        has_file = isinstance(self.topology, EdgeList) and self.topology.path
        scope = get_file_scope(world)[0] if has_file else world
        problems = [*prefix_error_keys_with_section("topology", self.topology.find_problems_in(scope))]
        yield from problems
        if self.tokens > world.num_clients:
            yield "tokens", f"must not exceed the number of clients ({world.num_clients}), got {self.tokens}"
        if not problems and isinstance(self.topology, EdgeList):
            try:
                self._build_graph(world)
            except ScenarioError as error:
                yield "topology", str(error).removeprefix("participation.topology: ")
