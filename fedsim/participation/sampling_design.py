"""How a participation process draws one round's cohort. The estimate of `sampling_variance` follows from it.

A process declares its design as the attribute `sampling_design`. One that wraps another keeps the design, changes it,
or declares none. Removing clients for certain keeps it, because the estimate reads only the entries of participants.
So a group that has not joined yet needs no design of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, ParticipationProcess, Vector

INDEPENDENT = -1


class Stratum(NamedTuple):
    """A group of `num_clients` clients, of which `size` are drawn uniformly."""

    size: int
    num_clients: int

    @property
    def pairs(self) -> float:
        """1 - p_i p_j / P(i and j take part) for two members. It stays the same if clients then fail independently."""
        return -(1 - self.size / self.num_clients) / (self.size - 1)


@dataclass(frozen=True, eq=False)
class SamplingDesign:
    """The distribution of one round's cohort. Create it with `independent`, `uniform` or `of_groups`.

    Attributes
    ----------
    probabilities : (N,) each client's probability of taking part, or None if only the run can show it.
    labels : (N,) each client's index in `strata`, or -1 if it takes part independently of all others.
    strata : the groups that each draw a fixed number of their clients, independently of each other.
    limit : the number of clients that the server samples from a random number of available ones, or None.

    Examples
    --------
    >>> hospitals, phones = SamplingDesign.independent([1.0]), SamplingDesign.uniform(size=2, num_clients=4)
    >>> SamplingDesign.of_groups([([0], hospitals), ([1, 2, 3, 4], phones)]).probabilities.tolist()
    [1.0, 0.5, 0.5, 0.5, 0.5]
    """

    probabilities: Vector | None
    labels: Ids
    strata: tuple[Stratum, ...] = ()
    limit: int | None = None

    @staticmethod
    def independent(probabilities: npt.ArrayLike) -> SamplingDesign:
        """Declare that each client takes part with its probability, whatever the others do in that round."""
        p = np.asarray(probabilities, np.float64)
        if p.ndim != 1 or not ((p >= 0) & (p <= 1)).all():
            raise ValueError("a sampling design needs a list with one probability in [0, 1] for each client")
        return SamplingDesign(p, np.broadcast_to(INDEPENDENT, len(p)))

    @staticmethod
    def uniform(size: int, num_clients: int) -> SamplingDesign:
        """Declare that every set of `size` clients is equally likely."""
        if not 1 <= size <= num_clients:
            raise ValueError(f"the size of a uniform design must be 1 to {num_clients}, got {size}")
        p = np.full(num_clients, size / num_clients)
        if size == num_clients:
            return SamplingDesign.independent(p)
        return SamplingDesign(p, np.broadcast_to(0, num_clients), (Stratum(size, num_clients),))

    @staticmethod
    def of_groups(groups: Iterable[tuple[npt.ArrayLike, SamplingDesign]]) -> SamplingDesign:
        """Declare groups that draw independently of each other, as pairs of their client IDs and their design."""
        parts = [(np.asarray(members, np.int64), design) for members, design in groups]
        clients = np.concatenate([members for members, _ in parts])
        if not np.array_equal(np.sort(clients), np.arange(len(clients))):
            raise ValueError("each client must be in exactly one group of a sampling design")
        p = np.empty(len(clients))
        labels = np.empty(len(clients), np.int64)
        strata: tuple[Stratum, ...] = ()
        for members, design in parts:
            if design.limit is not None or design.probabilities is None or len(design.labels) != len(members):
                raise ValueError(f"a group of {len(members)} clients needs an independent or uniform design of as many")
            p[members] = design.probabilities
            labels[members] = np.where(design.labels == INDEPENDENT, INDEPENDENT, design.labels + len(strata))
            strata += design.strata
        return SamplingDesign(p, labels, strata)

    @cached_property
    def common_stratum(self) -> Stratum | None:
        """The stratum that holds all clients, if there is one."""
        return self.strata[0] if self.strata and not self.labels.any() else None


def get_design(process: object) -> SamplingDesign | None:
    """Return the design that a process declares. A subclass with its own `cohort` does not inherit one."""
    for owner in (process, *type(process).__mro__):
        names = getattr(owner, "__dict__", ())
        if "sampling_design" in names:
            design = getattr(process, "sampling_design", None)
            return design if isinstance(design, SamplingDesign) else None
        if "cohort" in names:
            break
    return None


def get_design_of_part(process: object) -> SamplingDesign | None:
    """Return the design of a process inside another one. A `limit` can only describe the whole cohort."""
    design = get_design(process)
    return design if design is not None and design.limit is None else None


def has_independent_rounds(process: ParticipationProcess, rounds: int) -> bool:
    """Test whether participants come again in the next round as often as the design says, to 4 standard errors."""
    design = get_design(process)
    if design is None or design.probabilities is None:
        return False
    excess = variance = 0.0
    for before, after in pairwise(map(process.cohort, range(1, min(rounds, 200) + 1))):
        p = design.probabilities[before]
        excess += float(np.isin(before, after).sum() - p.sum())
        variance += float((p * (1 - p)).sum())
    return excess**2 <= 16 * variance


def thin(design: SamplingDesign, chances: Vector | float) -> SamplingDesign:
    """Keep each drawn client with its chance, independently."""
    return design if design.probabilities is None else replace(design, probabilities=design.probabilities * chances)


def restrict(design: SamplingDesign, clients: Ids) -> SamplingDesign:
    """Return the design of some clients, numbered from 0. The others are still drawn, and then left out."""
    assert design.probabilities is not None
    return replace(design, probabilities=design.probabilities[clients], labels=design.labels[clients])


def intersect(one: SamplingDesign | None, other: SamplingDesign | None) -> SamplingDesign | None:
    """Return the design of the clients that two independent draws both include, if one only thins the other."""
    if one is None or other is None or (one.strata and other.strata):
        return None
    drawn, thinning = (one, other) if one.strata else (other, one)
    return None if thinning.probabilities is None else thin(drawn, thinning.probabilities)
