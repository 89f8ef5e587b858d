"""The requests with which an aggregation rule obtains sums of client updates. Nodes compute them in float64.

`LinearSum` and `Dot` request sums, so that no individual vector leaves its node. `ClientRows` and `ClientDots` request
one row per client. Each request knows its serialized form, how a node adds a batch of clients to it, how the nodes'
replies are combined, and its value when all vectors are at hand. `plan_sums` decides which requests are sent,
`select_node_share` splits them by node, and `reduce` combines the nodes' replies.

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
LAG = "lag"
"""The name of the vector x_s - x (d,): the model version that a client started from, minus the current model.

A buffered server answers a `LinearSum` of it from its own versions. Request it only if an update is stale.
"""
LOST = "lost of "
"""A prefix for the name of a stored vector: its rounding error, the stored value minus the computed one.

It is an artifact of the simulation and does not count as traffic. With float32 memories the sum is left out."""
UNSENT = "unsent "
"""A name prefix for a hook's vector that needs no separate upload. It is neither compressed nor counted as traffic."""
Sums = Mapping[str, Vector]
"""The float64 results by the names that `ask` gave them.

Their shapes are (d,) for `LinearSum`, (1,) for `Dot`, (k, d) for `ClientRows` and (|S|, 1) for `ClientDots`."""
Total = Any
"""A node's running total for a request. Its form depends on the request, and None means that it is empty."""

_Ids = npt.NDArray[np.int64]
_Rows = npt.NDArray[Any]


@dataclass(frozen=True)
class BatchContribution:
    """What a batch of C clients contributes to the sums of its node.

    Attributes
    ----------
    places : for each range of a sum (see `LinearSum.over`), the positions (C,) of the clients in its coefficients.
    vectors : the clients' vectors (C, d) of this round, by name.
    memories : by name, the positions in the batch (k,) of the clients that have a memory, and their rows (k, d).
    rounded : returns the vectors of a name as their memory will store them.
    clients : the clients' ids (C,).
    """

    places: Mapping[Over, _Ids]
    vectors: Mapping[str, _Rows]
    memories: Mapping[str, tuple[_Ids, _Rows]]
    rounded: Callable[[str], _Rows]
    clients: _Ids


class _Summed:
    """Base class of requests whose result is a sum over the clients."""

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of the result for a model with `size` parameters and `buffers` buffer entries."""
        raise NotImplementedError

    def finish(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Return a node's reply, given its running total."""
        return np.zeros(self.length(size, buffers)) if total is None else np.asarray(total)

    def combine(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Return the result, given the nodes' replies. They are added in the given order."""
        total = np.zeros(self.length(size, buffers))
        for reply in replies:
            total += reply
        return total


class _PerClient:
    """Base class of requests whose result has one row per client. In a reply, each row starts with its client's id."""

    over: ClassVar[Literal["cohort"]] = "cohort"

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of a row for a model with `size` parameters and `buffers` buffer entries."""
        raise NotImplementedError

    def uniform_weight(self, *, coarse: bool) -> None:
        """Return None, because per-client rows are not a multiple of the sum of the cohort's updates."""

    def finish(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Return a node's reply, given the blocks of rows that it has collected."""
        return np.concatenate(total or [np.zeros((0, 1 + self.length(size, buffers)))])

    def combine(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Return the rows of the nodes' replies in ascending order of clients, without the ids."""
        rows = sorted((row for reply in replies for row in reply), key=lambda row: row[0])
        return np.stack([row[1:] for row in rows]) if rows else np.zeros((0, self.length(size, buffers)))

    @staticmethod
    def _append_rows(total: Total, clients: _Ids, rows: _Rows) -> Total:
        block = np.empty((len(clients), 1 + rows.shape[1]))
        block[:, 0], block[:, 1:] = clients, rows
        return [*(total or ()), block]


@dataclass(frozen=True)
class LinearSum(_Summed):
    """A request for a weighted sum (d,) of the participants' fresh and stored updates.

    The sum is sum_i fresh_i delta_i + stale_i h_i over the cohort S, in ascending order of ids. delta_i is client i's
    update in this round, and h_i is its previous one.

    Attributes
    ----------
    fresh, stale : (|S|,) coefficients of the clients' updates and memories. With `stale=None` no memory is read.
    stored : use each update as its memory will store it (rounded, if memories are coarser than float32), so that a
        running mean of the memories does not drift away from them.
    of : the vector to sum: `delta`, or one that a client hook produces. `stale` applies to the memory of that name.
    over : `cohort`, or `all memories` to sum over all N clients: fresh_i delta_i for those that deliver, and
        stale_i h_i for the others (0 for a client that never took part). Both coefficients then have shape (N,).

    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> LinearSum(np.array([0.5, 0.5])).compute(np.array([3, 7]), deltas, {}).tolist()  # the mean of two updates
    [2.0, 3.0]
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
        return None if self.of.startswith(UNSENT) else self.of

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """All arrays of coefficients."""
        return (self.fresh,) if self.stale is None else (self.fresh, self.stale)

    @property
    def options(self) -> list[Any]:
        """The request's fields except its coefficients, as JSON values. `restore_request` rebuilds it from both."""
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
        """Return the request with each client's stored update scaled by `factors` (N,). `clients` is the cohort."""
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
        """Return the common weight if this sum weights all fresh updates equally and is not zero, and else None."""
        plain = self.of == DELTA and self.over == "cohort" and self.stale is None and not (coarse and self.stored)
        return float(self.fresh[0]) if plain and self.fresh[0] != 0 and np.all(self.fresh == self.fresh[0]) else None

    def add(self, total: Vector | None, terms: BatchContribution) -> Vector | None:
        """Add a batch of clients to a node's running total, in place, and return it. None is the empty total."""
        here = terms.places[self.over]
        total = add_rows(total, self.fresh[here], terms.rounded(self.of) if self.stored else terms.vectors[self.of])
        if self.stale is None or self.cohort_memory not in terms.memories:
            return total
        seen, rows = terms.memories[self.of]
        return add_rows(total, self.stale[here[seen]], rows) if len(seen) else total

    def add_absent(self, total: Vector | None, clients: _Ids, places: _Ids, rows: _Rows) -> Vector | None:
        """Add the memories (k, d) of clients (k,) that did not deliver. `places` (k,) index the coefficients."""
        return total if self.stale is None else add_rows(total, self.stale[places], rows)

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's float64 `vectors` (|S|, d) and everyone's `memories` (N, d)."""
        if self.of.startswith(LOST) or self.of == LAG:  # Here nothing is rounded, and all start from one model.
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
class Dot(_Summed):
    """A request for a weighted sum of inner products of client vectors, such as the sum of squared update norms.

    The result is sum_i weights_i <one_i, other_i> over the cohort, as a vector of length 1.

    Its methods have the same meaning as those of `LinearSum`.

    Attributes
    ----------
    weights : (|S|,) coefficients.
    one, other : `delta`, or `h` for the stored update (0 for a client that never took part).

    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> Dot(np.ones(2)).compute(np.array([3, 7]), deltas, {}).tolist()  # the sum of squared norms
    [30.0]
    """

    weights: Vector
    one: Literal["delta", "h"] = "delta"
    other: Literal["delta", "h"] = "delta"

    of: ClassVar[str] = DELTA
    over: ClassVar[Literal["cohort"]] = "cohort"
    vector: ClassVar[None] = None

    @property
    def reads(self) -> bool:
        """Whether the sum reads the clients' stored updates."""
        return "h" in (self.one, self.other)

    @property
    def cohort_memory(self) -> str | None:
        """The name of the memory that the sum reads: `delta` if it uses stored updates, and otherwise None."""
        return DELTA if self.reads else None

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """All arrays of coefficients, which are only the clients' weights."""
        return (self.weights,)

    @property
    def options(self) -> list[Any]:
        """The names of the two vectors in the inner product, as JSON values."""
        return [self.one, self.other]

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of the result, which is a single number."""
        return 1

    def in_float64(self) -> Dot:
        """Return the request with a float64 array as weights."""
        return Dot(np.asarray(self.weights, np.float64), self.one, self.other)

    def at(self, places: npt.NDArray[Any]) -> Dot:
        """Return the part of the request that belongs to some positions of the cohort."""
        return replace(self, weights=self.weights[places])

    def rescaled(self, factors: Vector, clients: _Ids) -> Dot:
        """Return the request with each client's stored update scaled by `factors` (N,)."""
        power = (self.one == "h") + (self.other == "h")
        return replace(self, weights=self.weights * factors[clients] ** power) if power else self

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another request has the same result."""
        if not isinstance(other, Dot) or {self.one, self.other} != {other.one, other.other}:
            return False
        return np.array_equal(self.weights, other.weights)

    def uniform_weight(self, *, coarse: bool) -> None:
        """Return None, because the result is not a multiple of the sum of the cohort's updates."""

    def add(self, total: Vector | None, terms: BatchContribution) -> Vector | None:
        """Add a batch to a node's running total client by client, so that the size of batches does not matter."""
        seen, products = _compute_products(terms, self.one, self.other)
        total = np.zeros(1) if total is None else total
        for weight, product in zip(self.weights[terms.places["cohort"][seen]].tolist(), products.tolist(), strict=True):
            total[0] += weight * product
        return total

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's `vectors` (|S|, d) and everyone's `memories` (N, d)."""
        one, other = (vectors[DELTA] if name == DELTA else memories[DELTA][clients] for name in (self.one, self.other))
        return np.array([self.weights @ (one * other).sum(axis=1)])


def _compute_products(terms: BatchContribution, one: str, other: str) -> tuple[_Ids, Vector]:
    """Return positions in the batch (k,) and <one_i, other_i> there (k,). Clients without a needed h_i are left out."""
    deltas = rows = terms.vectors[DELTA]
    seen = np.arange(len(deltas))
    if "h" in (one, other):
        seen, rows = terms.memories.get(DELTA, (seen[:0], deltas[:0]))
        deltas = deltas[seen]
    left, right = (rows if name == "h" else deltas for name in (one, other))
    return seen, np.einsum("ij,ij->i", left, right, dtype=np.float64)


@dataclass(frozen=True)
class ClientRows(_PerClient):
    """A request for the individual updates of clients, as an array (k, d) with one row per client.

    The rows belong to the selected clients that replied, in ascending order of ids. By default these are the
    `cohort.clients` of `step`. The server holds all k rows at once, so prefer a `LinearSum` where one is enough. A rule
    with this request must set `linear = False`.

    Attributes
    ----------
    selected : (|S|,) true for each invited client whose row is needed. None selects all.
    of : the vector to return: `delta`, or one that a client hook produces.

    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> ClientRows(np.array([False, True])).compute(np.array([3, 7]), deltas, {})
    array([[3., 4.]])
    """

    selected: npt.NDArray[Any] | None = None
    of: str = DELTA

    reads: ClassVar[bool] = False
    cohort_memory: ClassVar[None] = None

    @property
    def vector(self) -> str:
        """The name of the vector that clients send for this request."""
        return self.of

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """The selection as ones and zeros, if there is one."""
        return () if self.selected is None else (np.asarray(self.selected, np.float64),)

    @property
    def options(self) -> list[Any]:
        """Everything but the selection, as JSON values."""
        return ["rows", self.selected is not None, self.of]

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of a row."""
        return buffers if self.of == BUFFERS else size

    def in_float64(self) -> ClientRows:
        """Return the request with a float64 array as selection."""
        return self if self.selected is None else ClientRows(self.coefficients[0], self.of)

    def at(self, places: npt.NDArray[Any]) -> ClientRows:
        """Return the part of the request that belongs to some positions of the cohort."""
        return self if self.selected is None else ClientRows(self.selected[places], self.of)

    def rescaled(self, factors: Vector, clients: _Ids) -> ClientRows:
        """Return the request itself, because it reads no memory."""
        return self

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another request has the same result."""
        if not isinstance(other, ClientRows) or self.options != other.options:
            return False
        return all(map(np.array_equal, self.coefficients, other.coefficients))

    def add(self, total: Total, terms: BatchContribution) -> Total:
        """Append the selected rows of a batch to a node's running total."""
        here = slice(None) if self.selected is None else np.flatnonzero(self.selected[terms.places["cohort"]])
        return self._append_rows(total, terms.clients[here], terms.vectors[self.of][here])

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's `vectors` (|S|, d)."""
        return vectors[self.of][np.arange(len(clients)) if self.selected is None else np.flatnonzero(self.selected)]


@dataclass(frozen=True)
class ClientDots(_PerClient):
    """A request for one weighted inner product per client, as an array (|S|, 1): the terms that a `Dot` adds up.

    The rows belong to the `cohort.clients` of `step`. The attributes are those of `Dot`.

    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> ClientDots(np.ones(2)).compute(np.array([3, 7]), deltas, {}).tolist()
    [[5.0], [25.0]]
    """

    weights: Vector
    one: Literal["delta", "h"] = "delta"
    other: Literal["delta", "h"] = "delta"

    of: ClassVar[str] = DELTA
    vector: ClassVar[None] = None

    @property
    def reads(self) -> bool:
        """Whether the request reads the clients' stored updates."""
        return "h" in (self.one, self.other)

    @property
    def cohort_memory(self) -> str | None:
        """The name of the memory that the request reads: `delta` if it uses stored updates, and otherwise None."""
        return DELTA if self.reads else None

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """All arrays of coefficients, which are only the clients' weights."""
        return (self.weights,)

    @property
    def options(self) -> list[Any]:
        """Everything but the weights, as JSON values."""
        return ["dots", self.one, self.other]

    def length(self, size: int, buffers: int = 0) -> int:
        """Return the length of a client's row, which is a single number."""
        return 1

    def in_float64(self) -> ClientDots:
        """Return the request with a float64 array as weights."""
        return replace(self, weights=np.asarray(self.weights, np.float64))

    def at(self, places: npt.NDArray[Any]) -> ClientDots:
        """Return the part of the request that belongs to some positions of the cohort."""
        return replace(self, weights=self.weights[places])

    def rescaled(self, factors: Vector, clients: _Ids) -> ClientDots:
        """Return the request with each client's stored update scaled by `factors` (N,)."""
        return replace(self, weights=Dot(self.weights, self.one, self.other).rescaled(factors, clients).weights)

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another request has the same result."""
        if not isinstance(other, ClientDots) or self.options != other.options:
            return False
        return np.array_equal(self.weights, other.weights)

    def add(self, total: Total, terms: BatchContribution) -> Total:
        """Append the terms of a batch to a node's running total."""
        seen, products = _compute_products(terms, self.one, self.other)
        rows = np.zeros((len(terms.clients), 1))
        rows[seen, 0] = self.weights[terms.places["cohort"][seen]] * np.asarray(products)
        return self._append_rows(total, terms.clients, rows)

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the result directly from the cohort's `vectors` (|S|, d) and everyone's `memories` (N, d)."""
        one, other = (vectors[DELTA] if name == DELTA else memories[DELTA][clients] for name in (self.one, self.other))
        terms: Vector = self.weights * (one * other).sum(axis=1)
        return terms[:, None]


@dataclass(frozen=True)
class StoredRows:
    """A request for every client's stored update from before the round. `split` reads the result.

    The server holds up to N rows at once. Only fedsim makes this request, when FedEx-LoRA changes the base weights.
    """

    of: ClassVar[str] = DELTA
    over: ClassVar[Literal["all memories"]] = "all memories"
    reads: ClassVar[bool] = True
    cohort_memory: ClassVar[str] = DELTA
    vector: ClassVar[None] = None
    coefficients: ClassVar[tuple[Vector, ...]] = ()
    options: ClassVar[list[Any]] = ["stored"]

    @staticmethod
    def split(result: Vector) -> tuple[_Ids, Vector]:
        """Return the ascending ids (k,) and the rows (k, d) of a result."""
        return result[:, 0].astype(np.int64), result[:, 1:]

    def at(self, places: npt.NDArray[Any]) -> StoredRows:
        """Return the request itself, because it is the same for all clients."""
        return self

    def add(self, total: Total, terms: BatchContribution) -> Total:
        """Append the memories of a batch to a node's running total."""
        seen, rows = terms.memories[DELTA]
        return self.add_absent(total, terms.clients[seen], seen, rows)

    def add_absent(self, total: Total, clients: _Ids, places: _Ids, rows: _Rows) -> Total:
        """Append the memories (k, d) of clients (k,) that did not deliver."""
        return _PerClient._append_rows(total, clients, rows)

    def finish(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Return a node's reply, in which each row starts with its client's id."""
        return np.concatenate(total or [np.zeros((0, 1 + size))])

    def combine(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Return the rows of the nodes' replies in ascending order of clients."""
        rows = self.finish([*replies], size)
        return rows[np.argsort(rows[:, 0])]


Asked = LinearSum | Dot | ClientRows | ClientDots
"""A request that a strategy can make."""
Sent = Asked | StoredRows
"""A request that a node can receive."""


def restore_request(options: Sequence[Any], coefficients: Iterator[Vector]) -> Sent:
    """Rebuild a request from its `options`, taking its `coefficients` from an iterator.

    >>> request = LinearSum(np.ones(1), np.zeros(1), of="control")
    >>> restore_request(request.options, iter(request.coefficients)).same(request, coarse=True)
    True
    """
    if options[0] == "stored":
        return StoredRows()
    if options[0] == "rows":
        return ClientRows(next(coefficients) if options[1] else None, options[2])
    if options[0] == "dots":
        return ClientDots(next(coefficients), *options[1:])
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


def create_zero_sums(asked: Mapping[str, Asked], size: int, buffers: int = 0) -> dict[str, Vector]:
    """Return each request's result without clients, for a model with `size` parameters and `buffers` buffer entries."""
    return {name: one.combine([], size, buffers) for name, one in asked.items()}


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

    sent: Mapping[str, Sent]
    source: Mapping[str, str]
    cohort: tuple[str, float] | None

    def split_by_requester(self, sums: Sums) -> tuple[dict[str, Vector], dict[str, Vector]]:
        """Return the sums of the rule and those of its correction, by the names that each gave them."""
        rule: dict[str, Vector] = {}
        correction: dict[str, Vector] = {}
        for name, source in self.source.items():
            whose = correction if name.startswith(CORRECTION) else rule
            whose[name.removeprefix(CORRECTION)] = sums[source]
        return rule, correction

    @property
    def needs_all_nodes(self) -> bool:
        """Whether nodes without participants must also reply, because a sum covers all stored updates."""
        return any(one.over == "all memories" for one in self.sent.values())

    @property
    def vectors(self) -> int:
        """The number of vectors of length d that a client sends: its update, and the others that are summed."""
        names = {DELTA, *(one.of for one in self.sent.values())} - {BUFFERS}
        return sum(not name.startswith((LOST, UNSENT)) for name in names)


def plan_sums(asked: Mapping[str, Asked], size: int, *, coarse: bool, variance: bool) -> SumPlan:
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


def group_by_node(clients: _Ids, num_nodes: int, *, everywhere: bool = False) -> list[tuple[int, _Ids]]:
    """Return (node, positions of its clients), both ascending, for the nodes that have clients or for all nodes."""
    home = clients % num_nodes
    order = home.argsort(kind="stable")  # A stable sort keeps the ids of each node ascending.
    ends = [0, *accumulate(np.bincount(home, minlength=num_nodes).tolist())]
    return [(node, order[first:end]) for node, (first, end) in enumerate(pairwise(ends)) if everywhere or end > first]


def select_node_share(asked: Sent, places: _Ids, everyone: _Ids) -> Sent:
    """Return a node's part of a request, given its clients' `places` in the cohort and all its clients."""
    return asked.at(everyone if asked.over == "all memories" else places)


def reduce(parts: Sequence[Sums], asked: Mapping[str, Sent], size: int, buffers: int = 0) -> Sums:
    """Combine the nodes' replies in the given order (ascending nodes), in float64. Without replies, sums are zero."""
    return {name: one.combine([part[name] for part in parts], size, buffers) for name, one in asked.items()}


def join(reply: Vector, later: Vector) -> Vector:
    """Join a node's two partial replies to a request: for its first clients, and for its later ones."""
    return reply + later if reply.ndim == 1 else np.concatenate([reply, later])


Statistics = Mapping[str, float]
NOTHING: Statistics = {}
"""Empty statistics. Adding them with `add` changes nothing."""


def add(one: Statistics, other: Statistics) -> dict[str, float]:
    """Add two statistics name by name.

    >>> add({"clients": 2, "loss": 1.5}, {"clients": 1})
    {'clients': 3, 'loss': 1.5}
    """
    return dict(one) | {name: one.get(name, 0) + value for name, value in other.items()}


def add_exactly(parts: Iterable[Statistics]) -> dict[str, float]:
    """Add many statistics with correct rounding, so that the result does not depend on their order.

    >>> add_exactly([{"x": 1e100}, {"x": 1.0}, {"x": -1e100}])
    {'x': 1.0}
    """
    found: dict[str, list[float]] = {}
    for part in parts:
        for name, value in part.items():
            found.setdefault(name, []).append(value)
    return {name: fsum(values) for name, values in found.items()}
