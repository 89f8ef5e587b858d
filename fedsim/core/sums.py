"""What a rule may ask of the clients: sums over vectors that stay where they are, formed by the nodes in float64.

First what may be asked; then which sums go out in a round, to whom, and how what comes back is added up.

Vectors have names. `delta` is what a client's training came to, and its memory is h_i, the delta it sent last. Others
are those that the rule's or its correction's client half makes (`fedsim.core.client_hooks`), such as SCAFFOLD's
`control`; each has a memory under the same name when the half keeps it.

Beside vectors nodes report statistics, which add up as well, a commutative monoid: a statistic is a mapping from names
to numbers; a missing name counts as zero, the empty mapping is the identity.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from math import fsum
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float64]
Over = Literal["cohort", "all memories"]
DELTA = "delta"
BUFFERS = "buffers"
"""What moves in a module without being trained, (b,): a vector of its own length, which no rule asks for."""
LOST = "lost of "
"""Before the name of a vector that clients keep: what rounding adds to it, as the memory holds it less as it was made.
That belongs to the simulation and travels in no message; where memories are float32 the sum does not come back."""
Sums = Mapping[str, Vector]
"""The sums that came back, by the name that `ask` gave them: float64, a vector of length d for each `LinearSum`, of
length 1 for each `Dot`."""


@dataclass(frozen=True)
class LinearSum:
    """One vector (d,) a rule asks for: sum_i fresh_i delta_i + stale_i h_i over the cohort, ids ascending.

    Attributes
    ----------
    fresh, stale : (|S|,) coefficients of the clients' deltas and memories; stale None means no memory is read.
    stored : take each delta as its memory will hold it (rounded, when memories are kept below float32), so that a
        running mean of memories does not drift from the memories themselves.
    of : which vector of the clients, `delta` or one that a client half names; stale counts the memory of that name.
    over : `cohort`, or `all memories`: the sum over all N clients of what each has after the round, fresh_i delta_i
        for those who deliver and stale_i h_i for all others (0 where a client was never seen); both are (N,) then.
    """

    fresh: Vector
    stale: Vector | None = None
    stored: bool = False
    of: str = DELTA
    over: Over = "cohort"

    @property
    def reads(self) -> bool:
        """Whether h_i are read, the clients' memories of their deltas."""
        return self.stale is not None and self.of == DELTA

    def at(self, places: npt.NDArray[Any]) -> LinearSum:
        """Return the part of this sum that belongs to some places of the cohort, or of all clients."""
        stale = None if self.stale is None else self.stale[places]
        return LinearSum(self.fresh[places], stale, self.stored, self.of, self.over)

    def rescaled(self, factors: Vector, clients: npt.NDArray[np.int64]) -> LinearSum:
        """Return the sum over memories of deltas that count `factors` (N,) times; `clients` (|S|,) is the cohort."""
        if self.stale is None or self.of != DELTA:  # a rate is part of deltas alone, not of controls
            return self
        return replace(self, stale=self.stale * (factors[clients] if self.over == "cohort" else factors))

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another sum comes to the same; `coarse` memories make a `stored` delta another one."""
        if not isinstance(other, LinearSum) or (self.of, self.over) != (other.of, other.over):
            return False
        if (coarse or self.of != DELTA) and self.stored != other.stored:  # float32 holds a delta as it is
            return False
        if (self.stale is None) != (other.stale is None):
            return False
        if self.stale is not None and other.stale is not None and not np.array_equal(self.stale, other.stale):
            return False
        return np.array_equal(self.fresh, other.fresh)


@dataclass(frozen=True)
class Dot:
    """One number a rule asks for: sum_i weights_i <one_i, other_i> over the cohort, as a vector of length 1.

    Attributes
    ----------
    weights : (|S|,) coefficients.
    one, other : `delta`, or `h`, the memory of it (0 where a client was never seen).
    """

    weights: Vector
    one: Literal["delta", "h"] = "delta"
    other: Literal["delta", "h"] = "delta"

    def at(self, places: npt.NDArray[Any]) -> Dot:
        """Return the part of this sum that belongs to some places of the cohort."""
        return replace(self, weights=self.weights[places])

    def rescaled(self, factors: Vector, clients: npt.NDArray[np.int64]) -> Dot:
        """Return the sum with memories that count `factors` (N,) times."""
        power = (self.one == "h") + (self.other == "h")  # once for each memory in the product
        return replace(self, weights=self.weights * factors[clients] ** power) if power else self

    def same(self, other: Asked, *, coarse: bool) -> bool:
        """Return whether another sum comes to the same."""
        if not isinstance(other, Dot) or {self.one, self.other} != {other.one, other.other}:
            return False
        return np.array_equal(self.weights, other.weights)

    @property
    def reads(self) -> bool:
        """Whether h_i are read."""
        return "h" in (self.one, self.other)


Asked = LinearSum | Dot


def _in_numbers(asked: Asked) -> Asked:
    """Return a sum with its coefficients as messages hold them, also where whole numbers or a list were given."""
    if isinstance(asked, Dot):
        return Dot(np.asarray(asked.weights, np.float64), asked.one, asked.other)
    stale = None if asked.stale is None else np.asarray(asked.stale, np.float64)
    return LinearSum(np.asarray(asked.fresh, np.float64), stale, asked.stored, asked.of, asked.over)


def zeros(asked: Mapping[str, Asked], size: int, buffers: int = 0) -> dict[str, Vector]:
    """Return where adding up begins: a zero for each sum, of its own length.

    `size` is the length of a model's parameters, `buffers` that of what moves in it without being trained.
    """
    return {
        name: np.zeros(1 if isinstance(one, Dot) else buffers if one.of == BUFFERS else size)
        for name, one in asked.items()
    }


class Totals:
    """The sums of one node in a round, while its lanes come in: float64, clients ascending.

    A sum takes no memory before its first term, which most often is its only one.

    >>> asked = dict.fromkeys(("some", "none"), LinearSum(np.ones(2)))
    >>> totals = Totals(asked, 2)
    >>> totals.add("some", np.array([1.0, 10.0]), np.array([[1, 2], [3, 4]], np.float32))
    >>> totals.sums()
    {'some': array([31., 42.]), 'none': array([0., 0.])}
    """

    def __init__(self, asked: Mapping[str, Asked], size: int, buffers: int = 0) -> None:
        self._asked, self._lengths = asked, (size, buffers)
        self._sums: dict[str, Vector] = {}

    def add(self, name: str, coefficients: Vector, rows: npt.NDArray[np.float32]) -> None:
        """Add sum_i coefficients_i rows_i, of (C,) and (C, d), to a sum."""
        term = np.einsum("i,ij->j", coefficients, rows)  # not @, whose bits depend on the number of threads
        if name in self._sums:
            self._sums[name] += term
        else:
            self._sums[name] = term  # einsum began at 0 itself: 0 + term has the same bits

    def add_products(
        self, name: str, weights: Vector, one: npt.NDArray[np.float32], other: npt.NDArray[np.float32]
    ) -> None:
        """Add sum_i weights_i <one_i, other_i> to a sum of length 1, client by client, so that lanes do not matter."""
        total = self._sums.setdefault(name, np.zeros(1))
        products = np.einsum("ij,ij->i", one, other, dtype=np.float64)
        for weight, product in zip(weights.tolist(), products.tolist(), strict=True):
            total[0] += weight * product

    def sums(self) -> dict[str, Vector]:
        """Return all sums in the order in which they were asked for; zeros where nothing was added."""
        empty = {name: one for name, one in self._asked.items() if name not in self._sums}
        found = self._sums | zeros(empty, *self._lengths) if empty else self._sums
        return {name: found[name] for name in self._asked}


COHORT = "cohort"
CORRECTION = "correction:"
"""Before the names of the sums that a correction asks for."""


@dataclass(frozen=True)
class SumPlan:
    """The sums sent to the nodes, where each asked sum is found again, and how sum_S delta_i is read off.

    `cohort` is (name, factor): sum_S delta_i = factor * sums[name].
    """

    sent: Mapping[str, Asked]
    source: Mapping[str, str]
    cohort: tuple[str, float] | None

    def asked(self, sums: Sums) -> tuple[dict[str, Vector], dict[str, Vector]]:
        """Return the sums of the rule, and those of its correction, by the names that each gave them."""
        rule: dict[str, Vector] = {}
        correction: dict[str, Vector] = {}
        for name, source in self.source.items():
            whose = correction if name.startswith(CORRECTION) else rule
            whose[name.removeprefix(CORRECTION)] = sums[source]
        return rule, correction

    @property
    def everywhere(self) -> bool:
        """Whether nodes without participants have something to add."""
        return any(isinstance(one, LinearSum) and one.over == "all memories" for one in self.sent.values())

    @property
    def vectors(self) -> int:
        """How many vectors of length d a client sends: its delta, and others that sums are over."""
        names = {DELTA, *(one.of for one in self.sent.values() if isinstance(one, LinearSum))} - {BUFFERS}
        return sum(not name.startswith(LOST) for name in names)


def plan(asked: Mapping[str, Asked], size: int, *, coarse: bool, variance: bool) -> SumPlan:
    """Plan a round's sums over a cohort of `size`.

    `coarse`: memories are kept below float32, so that a `stored` delta differs from the delta itself.
    `variance`: sum_S delta_i is wanted, from a proportional sum where there is one, else as one more sum.
    """
    sent: dict[str, Asked] = {}
    source: dict[str, str] = {}
    for name, wanted in asked.items():
        if not coarse and isinstance(wanted, LinearSum) and wanted.of.startswith(LOST):
            continue
        wanted = _in_numbers(wanted)
        # what is asked for twice travels once
        twin = next((other for other, known in sent.items() if wanted.same(known, coarse=coarse)), None)
        source[name] = twin or name
        if twin is None:
            sent[name] = wanted
    if not variance or size == 0:
        return SumPlan(sent, source, None)
    for name, known in sent.items():
        if not isinstance(known, LinearSum) or known.of != DELTA or known.over != "cohort":
            continue
        plain = known.stale is None and not (coarse and known.stored)
        # equal coefficients: no sum more is needed
        if plain and known.fresh[0] != 0 and np.all(known.fresh == known.fresh[0]):
            return SumPlan(sent, source, (name, 1.0 / float(known.fresh[0])))
    sent[COHORT] = LinearSum(np.ones(size))
    return SumPlan(sent, source, (COHORT, 1.0))


def by_node(
    clients: npt.NDArray[np.int64], num_nodes: int, *, everywhere: bool = False
) -> list[tuple[int, npt.NDArray[np.int64]]]:
    """Return (node, places of its clients) for the nodes that have any, or all nodes; nodes and places ascending."""
    home = clients % num_nodes
    order = home.argsort(kind="stable")  # stable: on each node ids stay ascending
    ends = [0, *accumulate(np.bincount(home, minlength=num_nodes).tolist())]
    return [(node, order[first:end]) for node, (first, end) in enumerate(pairwise(ends)) if everywhere or end > first]


def share(asked: Asked, places: npt.NDArray[np.int64], everyone: npt.NDArray[np.int64]) -> Asked:
    """Return a node's part of a sum: over its places in the cohort, or over all clients that live there."""
    return asked.at(everyone if isinstance(asked, LinearSum) and asked.over == "all memories" else places)


def reduce(parts: Sequence[Sums], asked: Mapping[str, Asked], size: int, buffers: int = 0) -> Sums:
    """Add the nodes' sums in the order given (nodes ascending), in float64; zeros when nobody replied."""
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
    """Add many statistics, correctly rounded: the bits do not depend on the order or the grouping into nodes.

    >>> total([{"x": 1e100}, {"x": 1.0}, {"x": -1e100}])
    {'x': 1.0}
    """
    found: dict[str, list[float]] = {}
    for part in parts:
        for name, value in part.items():
            found.setdefault(name, []).append(value)
    return {name: fsum(values) for name, values in found.items()}
