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

from fedsim.core import ScenarioError, World
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import stream
from fedsim.graphs.graph import Graph
from fedsim.graphs.topology import AnyTopology, Edges, Ring
from fedsim.participation.config import Participation, prefix_problems

BLOCK = 1024
"""The number of steps whose random numbers are drawn together. The state at the start of each block is cached."""
NEVER = np.finfo(np.float64).tiny
"""The lower bound of a visit frequency, which would otherwise underflow to zero."""


class WalkTransitions:
    """The transitions of a walk with self-repellence `alpha` on a graph, vectorized over walkers."""

    def __init__(self, graph: Graph, alpha: float) -> None:
        degrees = graph.in_degrees
        places = np.arange(len(graph.receivers)) - np.repeat(np.cumsum(degrees) - degrees, degrees)
        width = int(degrees.max(initial=0)) + 1
        # Each row lists the neighbors in ascending order, then the client itself. Padding has probability 0.
        self.neighbours = np.repeat(np.arange(graph.num_clients)[:, None], width, axis=1)
        self.neighbours[graph.receivers, places] = graph.senders
        chances = np.zeros((graph.num_clients, width))
        chances[graph.receivers, places] = 1.0 / np.maximum(degrees[graph.receivers], degrees[graph.senders])
        chances[np.arange(graph.num_clients), degrees] = np.maximum(0.0, 1.0 - chances.sum(axis=1))
        chances[chances < 1e-12] = 0.0  # 1 - 3 (1/3) is not quite 0
        self.chances = chances
        with np.errstate(divide="ignore"):
            self._logs = np.log(chances)
        self._alpha = alpha

    def compute_row(self, x: Vector, at: npt.NDArray[np.int64]) -> Vector:
        """Return the probabilities of moving from the clients `at` (...) to each of their `neighbours` (..., width).

        `x` (..., N) holds the visit frequencies.
        """
        there = self.neighbours[at]
        logs = self._logs[at] - self._alpha * np.log(np.maximum(np.take_along_axis(x, there, axis=-1), NEVER))
        weights = np.exp(logs - logs.max(axis=-1, keepdims=True))
        row: Vector = weights / weights.sum(axis=-1, keepdims=True)
        return row

    def move(self, x: Vector, at: npt.NDArray[np.int64], numbers: Vector) -> npt.NDArray[np.int64]:
        """Return the walkers' next positions, given one uniform random number each."""
        reached = np.cumsum(self.compute_row(x, at), axis=-1)
        # A row may sum to just below 1, so limit the choice to its last entry with positive probability.
        limit = (self.chances[at] > 0) * np.arange(1, self.chances.shape[1] + 1)
        step = np.minimum((reached <= numbers[..., None]).sum(axis=-1), limit.max(axis=-1) - 1)
        return np.take_along_axis(self.neighbours[at], step[..., None], axis=-1)[..., 0]


class WalkProcess:
    """The tokens' positions in each round, computed from the nearest earlier round whose state is cached."""

    probabilities: None = None

    def __init__(self, seed: int, steps: WalkTransitions, tokens: int, gamma: float) -> None:
        self.seed, self.tokens, self.gamma = seed, tokens, gamma
        self._steps = steps
        count = len(steps.chances)
        at = stream(seed, "participation.walk.start").integers(count, size=tokens)
        self._starts = [(np.full(count, 1.0 / count), at.astype(np.int64))]  # before rounds 1, 1025, 2049, ...
        self._memo: tuple[int, Vector, Ids] = (0, *self._starts[0])
        self._numbers: tuple[int, Vector] = (-1, np.zeros((0, tokens)))

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return len(self._steps.chances)

    def cohort(self, round: int) -> Ids:
        """Return the clients that hold a token."""
        return np.unique(self.get_state(round)[1])

    def get_state(self, round: int) -> tuple[Vector, Ids]:
        """Return the visit frequencies (N,) and the tokens' positions after a round. Round 0 gives the start."""
        block = min(max(0, round - 1) // BLOCK, len(self._starts) - 1)
        known, (x, at) = block * BLOCK, self._starts[block]
        if known <= self._memo[0] <= round:
            known, x, at = self._memo
        x = x.copy()
        for step in range(known + 1, round + 1):
            at = self._steps.move(np.broadcast_to(x, (self.tokens, len(x))), at, self._draw_uniforms(step))
            rate = (step + 1.0) ** -self.gamma
            x *= 1.0 - rate
            np.add.at(x, at, rate / self.tokens)  # `+=` would count two tokens in one place once
            if step % BLOCK == 0 and step // BLOCK == len(self._starts):
                self._starts.append((x.copy(), at))
        self._memo = (round, x, at)
        return x.copy(), at

    def _draw_uniforms(self, step: int) -> Vector:
        block, place = divmod(step - 1, BLOCK)
        if self._numbers[0] != block:
            drawn = stream(self.seed, "participation.walk", block).random((BLOCK, self.tokens))
            self._numbers = (block, drawn)
        row: Vector = self._numbers[1][place]
        return row


@dataclass(frozen=True, kw_only=True)
class Walk(Participation):
    """A token does a random walk on a graph and avoids clients that it has visited often (SA-SRRW).

    The client that holds the token is the only participant of the round. With `strategy: {name: fedavg, normalise:
    participants}` and a `client.schedule` of kind `power`, this is the paper's algorithm. alpha = 0 gives the plain
    Metropolis walk. The probabilities of single rounds are unknown, but in the long run all clients are visited equally
    often.
    """

    kind: Literal["walk"] = "walk"
    topology: AnyTopology = field(default_factory=Ring)
    """The graph: `{kind: ring}`, `{kind: regular, degree: 8}`, `{kind: edges, pairs: [[0, 1], ...]}`, as for gossip."""
    alpha: Annotated[float, Ge(0)] = 5.0
    """How strongly the token avoids frequently visited clients; 0 turns this off."""
    tokens: Annotated[int, Ge(1)] = 1
    """The number of tokens."""
    gamma: Annotated[float, Gt(0.5), Le(1)] = 0.8
    """Step n updates the visit frequencies at rate (n + 1)^-gamma; 1 gives the plain share of all visits."""

    def bare(self, world: World) -> WalkProcess:
        """Build the process."""
        self.check(world)
        return WalkProcess(world.seed, WalkTransitions(self._build_graph(world), self.alpha), self.tokens, self.gamma)

    @property
    def in_turn(self) -> bool:
        """Whether there is one token."""
        return self.tokens == 1

    def _build_graph(self, world: World) -> Graph:
        try:
            return self.topology.graph(world, 0)
        except ScenarioError as error:
            raise ScenarioError(f"participation.topology: {error}") from error

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a graph that changes from round to round."""
        yield from prefix_problems("topology", self.topology.problems())
        if self.topology.changes:
            text = f"a random walk needs a fixed graph, but {self.topology.kind} draws a new one in each round"
            yield "topology.kind", text

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a graph that does not fit the clients or is disconnected."""
        found = [*prefix_problems("topology", self.topology.problems_in(world))]
        yield from found
        if self.tokens > world.num_clients:
            yield "tokens", f"must not exceed the number of clients ({world.num_clients}), got {self.tokens}"
        if not found and isinstance(self.topology, Edges):
            try:
                self._build_graph(world)
            except ScenarioError as error:
                yield "topology", str(error).removeprefix("participation.topology: ")
