"""The sums that a rule requests from the clients. Nodes compute them in float64, so no client's vector travels.

A request is a `LinearSum` or a `Dot`. Each knows its length, its serialized form, how a node adds a batch of clients
to it, and its value when all vectors are at hand. `plan` decides which requests are sent, `share` splits them by node,
and `reduce` adds the nodes' replies.

Vectors have names. `delta` is a client's update, and its memory h_i is the last update that the client sent. Client
hooks (`fedsim.core.client_hooks`) can produce other vectors, such as SCAFFOLD's `control`, and store them under the
same name.

Nodes also report statistics: mappings from names to numbers that are added name by name. A missing name counts as zero.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from math import fsum
from typing import Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float64]
Over = Literal["cohort", "all memories"]
DELTA = "delta"
BUFFERS = "buffers"
"""The vector (b,) of a module's buffers, which change without being trained. No rule requests it."""
LOST = "lost of "
"""A prefix for the name of a stored vector: its rounding error, the stored value minus the computed one.

It is an artifact of the simulation and does not count as traffic. With float32 memories the sum is left out."""
Sums = Mapping[str, Vector]
"""The float64 results by the names that `ask` gave them: length d for a `LinearSum`, length 1 for a `Dot`."""

_Ids = npt.NDArray[np.int64]
_Rows = npt.NDArray[Any]


@dataclass(frozen=True)
class Terms:
    """What a batch of C clients contributes to the sums of its node.

    Attributes
    ----------
    places : for each range of a sum (see `LinearSum.over`), the positions (C,) of the clients in its coefficients.
    vectors : the clients' vectors (C, d) of this round, by name.
    memories : by name, the positions in the batch (k,) of the clients that have a memory, and their rows (k, d).
    rounded : returns the vectors of a name as their memory will store them.
    """

    places: Mapping[Over, _Ids]
    vectors: Mapping[str, _Rows]
    memories: Mapping[str, tuple[_Ids, _Rows]]
    rounded: Callable[[str], _Rows]


@dataclass(frozen=True)
class LinearSum:
    """A request for the vector sum_i fresh_i delta_i + stale_i h_i (d,) over the cohort S, in ascending order of ids.

    Attributes
    ----------
    fresh, stale : (|S|,) coefficients of the clients' updates and memories. With `stale=None` no memory is read.
    stored : use each update as its memory will store it (rounded, if memories are coarser than float32), so that a
        running mean of the memories does not drift away from them.
    of : the vector to sum: `delta`, or one that a client hook produces. `stale` applies to the memory of that name.
    over : `cohort`, or `all memories` to sum over all N clients: fresh_i delta_i for those that deliver, and
        stale_i h_i for the others (0 for a client that never took part). Both coefficients then have shape (N,).
    """

    fresh: Vector
    stale: Vector | None = None
    stored: bool = False
    of: str = DELTA
    over: Over = "cohort"

    @property
    def reads(self) -> bool:
        """Whether the sum reads h_i, the clients' stored updates."""
        return self.stale is not None and self.of == DELTA

    @property
    def cohort_memory(self) -> str | None:
        """The name of the memory that is read for the clients of the cohort, if any."""
        return self.of if self.stale is not None and self.over == "cohort" else None

    @property
    def vector(self) -> str | None:
        """The name of the vector that clients send for this request, if any."""
        return self.of

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """All arrays of coefficients."""
        return (self.fresh,) if self.stale is None else (self.fresh, self.stale)

    @property
    def options(self) -> list[Any]:
        """Everything but the coefficients, as JSON values. `restored` puts both together again."""
        return [self.stale is not None, self.stored, self.of, self.over]

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of the result for a model with `size` parameters and `buffers` buffer entries."""
        return buffers if self.of == BUFFERS else size

    def in_float64(self) -> LinearSum:
        """Return the request with float64 arrays as coefficients; a rule may have given integers or a list."""
        stale = None if self.stale is None else np.asarray(self.stale, np.float64)
        return LinearSum(np.asarray(self.fresh, np.float64), stale, self.stored, self.of, self.over)

    def at(self, places: npt.NDArray[Any]) -> LinearSum:
        """Return the part of the request that belongs to some positions of the cohort, or of all clients."""
        stale = None if self.stale is None else self.stale[places]
        return LinearSum(self.fresh[places], stale, self.stored, self.of, self.over)

    def rescaled(self, factors: Vector, clients: _Ids) -> LinearSum:
        """Return the request with each h_i multiplied by `factors` (N,). `clients` (|S|,) is the cohort."""
        if self.stale is None or self.of != DELTA:  # Only updates scale with the learning rate; controls do not.
            return self
        return replace(self, stale=self.stale * (factors[clients] if self.over == "cohort" else factors))

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another request has the same result. `coarse` says that memories round what they store."""
        if not isinstance(other, LinearSum) or (self.of, self.over) != (other.of, other.over):
            return False
        if (coarse or self.of != DELTA) and self.stored != other.stored:  # float32 stores an update exactly.
            return False
        mine, theirs = self.coefficients, other.coefficients
        return len(mine) == len(theirs) and all(map(np.array_equal, mine, theirs))

    def uniform_weight(self, *, coarse: bool) -> float | None:
        """Return c if the result is c sum_S delta_i with c != 0, else None."""
        plain = self.of == DELTA and self.over == "cohort" and self.stale is None and not (coarse and self.stored)
        return float(self.fresh[0]) if plain and self.fresh[0] != 0 and np.all(self.fresh == self.fresh[0]) else None

    def add(self, total: Vector | None, terms: Terms) -> Vector | None:
        """Add a batch of clients to a node's running total, in place, and return it. None is the empty total."""
        here = terms.places[self.over]
        total = add_rows(total, self.fresh[here], terms.rounded(self.of) if self.stored else terms.vectors[self.of])
        if self.stale is None or self.cohort_memory not in terms.memories:
            return total
        seen, rows = terms.memories[self.of]
        return add_rows(total, self.stale[here[seen]], rows) if len(seen) else total

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's float64 `vectors` (|S|, d) and everyone's `memories` (N, d)."""
        if self.of.startswith(LOST):  # Nothing is rounded here.
            return np.zeros(vectors[DELTA].shape[1])
        cohort = self.over == "cohort"
        total: Vector = (self.fresh if cohort else self.fresh[clients]) @ vectors[self.of]
        if self.stale is None or self.of not in memories:
            return total
        memory = memories[self.of]
        if cohort:
            return total + self.stale @ memory[clients]
        absent = np.setdiff1d(np.arange(len(memory)), clients)
        return total + self.stale[absent] @ memory[absent]


@dataclass(frozen=True)
class Dot:
    """A request for the number sum_i weights_i <one_i, other_i> over the cohort, as a vector of length 1.

    Its methods have the same meaning as those of `LinearSum`.

    Attributes
    ----------
    weights : (|S|,) coefficients.
    one, other : `delta`, or `h` for the stored update (0 for a client that never took part).
    """

    weights: Vector
    one: Literal["delta", "h"] = "delta"
    other: Literal["delta", "h"] = "delta"

    of: ClassVar[str] = DELTA
    over: ClassVar[Literal["cohort"]] = "cohort"
    vector: ClassVar[None] = None

    @property
    def reads(self) -> bool:
        """Whether the sum reads h_i."""
        return "h" in (self.one, self.other)

    @property
    def cohort_memory(self) -> str | None:
        """`delta` if the sum reads h_i."""
        return DELTA if self.reads else None

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """The weights."""
        return (self.weights,)

    @property
    def options(self) -> list[Any]:
        """The two factors."""
        return [self.one, self.other]

    def length(self, size: int, buffers: int = 0) -> int:
        """Return 1."""
        return 1

    def in_float64(self) -> Dot:
        """Return the request with a float64 array as weights."""
        return Dot(np.asarray(self.weights, np.float64), self.one, self.other)

    def at(self, places: npt.NDArray[Any]) -> Dot:
        """Return the part of the request that belongs to some positions of the cohort."""
        return replace(self, weights=self.weights[places])

    def rescaled(self, factors: Vector, clients: _Ids) -> Dot:
        """Return the request with each h_i multiplied by `factors` (N,)."""
        power = (self.one == "h") + (self.other == "h")
        return replace(self, weights=self.weights * factors[clients] ** power) if power else self

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another request has the same result."""
        if not isinstance(other, Dot) or {self.one, self.other} != {other.one, other.other}:
            return False
        return np.array_equal(self.weights, other.weights)

    def uniform_weight(self, *, coarse: bool) -> None:
        """Return None: the result is not a multiple of sum_S delta_i."""

    def add(self, total: Vector | None, terms: Terms) -> Vector | None:
        """Add a batch to a node's running total client by client, so that the size of batches does not matter."""
        deltas, places = terms.vectors[DELTA], terms.places["cohort"]
        rows = deltas
        if self.reads:  # A client without a memory contributes 0.
            seen, rows = terms.memories.get(DELTA, (places[:0], deltas[:0]))
            deltas, places = deltas[seen], places[seen]
        one, other = (rows if name == "h" else deltas for name in (self.one, self.other))
        products = np.einsum("ij,ij->i", one, other, dtype=np.float64)
        total = np.zeros(1) if total is None else total
        for weight, product in zip(self.weights[places].tolist(), products.tolist(), strict=True):
            total[0] += weight * product
        return total

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's `vectors` (|S|, d) and everyone's `memories` (N, d)."""
        one, other = (vectors[DELTA] if name == DELTA else memories[DELTA][clients] for name in (self.one, self.other))
        return np.array([self.weights @ (one * other).sum(axis=1)])


Asked = LinearSum | Dot
"""A request for a sum."""


def restored(options: Sequence[Any], coefficients: Iterator[Vector]) -> Asked:
    """Rebuild a request from its `options`, taking its `coefficients` from an iterator.

    >>> request = LinearSum(np.ones(1), np.zeros(1), of="control")
    >>> restored(request.options, iter(request.coefficients)).same(request, coarse=True)
    True
    """
    if len(options) == 2:  # A Dot has two options, and a LinearSum four.
        return Dot(next(coefficients), *options)
    stale, stored, of, over = options
    return LinearSum(next(coefficients), next(coefficients) if stale else None, stored, of, over)


def add_rows(total: Vector | None, coefficients: Vector, rows: _Rows) -> Vector:
    """Add sum_i coefficients_i rows_i, of shapes (C,) and (C, d), to `total` in place. None is the empty total.

    The sum is computed in float64 on the device of `rows`. An empty total takes no memory, and most sums have one term.

    >>> add_rows(None, np.array([1.0, 10.0]), np.array([[1, 2], [3, 4]], np.float32))
    array([31., 42.])
    """
    term: Vector = np.einsum("i,ij->j", coefficients, rows)  # The last bits of `@` depend on the number of threads.
    if total is None:
        return term  # einsum starts from 0 itself, so 0 + term would have the same bits.
    total += term
    return total


def zeros(asked: Mapping[str, Asked], size: int, buffers: int = 0) -> dict[str, Vector]:
    """Return a zero for each request, for a model with `size` parameters and `buffers` buffer entries."""
    return {name: np.zeros(one.length(size, buffers)) for name, one in asked.items()}


COHORT = "cohort"
CORRECTION = "correction:"
"""The prefix of the names of the sums that a drift correction requests."""


@dataclass(frozen=True)
class SumPlan:
    """The requests that are sent to the nodes in a round.

    Attributes
    ----------
    sent : the requests without duplicates, by name.
    source : for each original request, the name of the sent one that answers it.
    cohort : (name, factor) such that sum_S delta_i = factor * sums[name]; None if that sum is not needed.
    """

    sent: Mapping[str, Asked]
    source: Mapping[str, str]
    cohort: tuple[str, float] | None

    def asked(self, sums: Sums) -> tuple[dict[str, Vector], dict[str, Vector]]:
        """Return the sums of the rule and those of its correction, by the names that each gave them."""
        rule: dict[str, Vector] = {}
        correction: dict[str, Vector] = {}
        for name, source in self.source.items():
            whose = correction if name.startswith(CORRECTION) else rule
            whose[name.removeprefix(CORRECTION)] = sums[source]
        return rule, correction

    @property
    def everywhere(self) -> bool:
        """Whether nodes without participants also have something to add."""
        return any(one.over == "all memories" for one in self.sent.values())

    @property
    def vectors(self) -> int:
        """The number of vectors of length d that a client sends: its update, and the others that are summed."""
        names = {DELTA, *(one.of for one in self.sent.values())} - {BUFFERS}
        return sum(not name.startswith(LOST) for name in names)


def plan(asked: Mapping[str, Asked], size: int, *, coarse: bool, variance: bool) -> SumPlan:
    """Decide which requests to send for a cohort of `size` clients.

    Parameters
    ----------
    coarse : memories are coarser than float32, so that a `stored` update differs from the update itself.
    variance : sum_S delta_i is needed. It is derived from a proportional sum if there is one, and requested otherwise.
    """
    sent: dict[str, Asked] = {}
    source: dict[str, str] = {}
    for name, given in asked.items():
        if not coarse and given.of.startswith(LOST):
            continue
        wanted = given.in_float64()
        twin = next((other for other, known in sent.items() if wanted.same(known, coarse=coarse)), None)
        source[name] = twin or name
        if twin is None:
            sent[name] = wanted
    if not variance or size == 0:
        return SumPlan(sent, source, None)
    for name, known in sent.items():
        weight = known.uniform_weight(coarse=coarse)
        if weight is not None:
            return SumPlan(sent, source, (name, 1.0 / weight))
    sent[COHORT] = LinearSum(np.ones(size))
    return SumPlan(sent, source, (COHORT, 1.0))


def by_node(clients: _Ids, num_nodes: int, *, everywhere: bool = False) -> list[tuple[int, _Ids]]:
    """Return (node, positions of its clients), both ascending, for the nodes that have clients or for all nodes."""
    home = clients % num_nodes
    order = home.argsort(kind="stable")  # A stable sort keeps the ids of each node ascending.
    ends = [0, *accumulate(np.bincount(home, minlength=num_nodes).tolist())]
    return [(node, order[first:end]) for node, (first, end) in enumerate(pairwise(ends)) if everywhere or end > first]


def share(asked: Asked, places: _Ids, everyone: _Ids) -> Asked:
    """Return a node's part of a request, given its clients' `places` in the cohort and all its clients."""
    return asked.at(everyone if asked.over == "all memories" else places)


def reduce(parts: Sequence[Sums], asked: Mapping[str, Asked], size: int, buffers: int = 0) -> Sums:
    """Add the nodes' sums in the given order (ascending nodes), in float64. Without replies the sums are zero."""
    totals = zeros(asked, size, buffers)
    for name, total in totals.items():
        for part in parts:
            total += part[name]
    return totals


Statistics = Mapping[str, float]
NOTHING: Statistics = {}
"""The identity of `add`."""


def add(one: Statistics, other: Statistics) -> dict[str, float]:
    """Add two statistics name by name.

    >>> add({"clients": 2, "loss": 1.5}, {"clients": 1})
    {'clients': 3, 'loss': 1.5}
    """
    return dict(one) | {name: one.get(name, 0) + value for name, value in other.items()}


def total(parts: Iterable[Statistics]) -> dict[str, float]:
    """Add many statistics with correct rounding, so that the result does not depend on their order.

    >>> total([{"x": 1e100}, {"x": 1.0}, {"x": -1e100}])
    {'x': 1.0}
    """
    found: dict[str, list[float]] = {}
    for part in parts:
        for name, value in part.items():
            found.setdefault(name, []).append(value)
    return {name: fsum(values) for name, values in found.items()}
