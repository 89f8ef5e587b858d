"""Periodic availability, such as a day and night cycle."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Le

from fedsim.core import World
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import stream
from fedsim.participation import rhythm
from fedsim.participation.config import Participation
from fedsim.participation.distributions import (
    Probabilities,
    check_probabilities,
    check_probabilities_for_clients,
    resolve,
)


@dataclass(frozen=True, eq=False)
class CyclicProcess:
    """Each client i is available for on_i consecutive rounds per period, starting at its own offset.

    It is available in round r if and only if (r - 1 - offset_i) mod period < on_i.
    """

    period: int
    on: npt.NDArray[np.int32]
    offset: npt.NDArray[np.int32]

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return len(self.on)

    def cohort(self, round: int) -> Ids:
        """Return the clients whose window of availability includes this round."""
        since = np.int32((round - 1) % self.period) - self.offset
        # Inside this period's window, or still inside the previous period's.
        return np.flatnonzero(((since >= 0) & (since < self.on)) | (since + self.period < self.on)).astype(np.int64)

    def expected(self, round: int) -> Vector:
        """Return 1 for the available clients and 0 for the others (N,)."""
        return rhythm.cohort_to_probabilities(self.cohort(round), self.num_clients)

    @property
    def probabilities(self) -> Vector:
        """The exact share of rounds in which each client is available (N,)."""
        return self.on / self.period


@dataclass(frozen=True, kw_only=True)
class Cyclic(Participation):
    """Each client is available for on = max(1, round(period * p_i)) consecutive rounds in every period.

    `phase` sets where each client's window starts:

    - `uniform`: anywhere in the period.
    - `inactive` (as in FedAU's code): the window never covers the last round of a period. That round is empty, except
      for clients that are always available.
    - `turns` (as in the code of Crawshaw and Liu, NeurIPS 2024): K = period // on groups take turns. Client i of N is
      in group floor(i K / N). When round 1 starts, a random 0..on-1 rounds of the first window have passed.
    """

    kind: Literal["cyclic"] = "cyclic"
    probabilities: Probabilities
    """p_i: a number in (0, 1], a list with one entry per client, or a distribution; rounded to whole rounds."""
    period: Annotated[int, Ge(1), Le(10**9)] = 100
    """The length of the cycle in rounds."""
    phase: Literal["uniform", "inactive", "turns"] = "uniform"
    """Where a client's window starts: uniformly in 0..period-1, in 0..period-on-1, or after the previous group's."""

    def bare(self, world: World) -> CyclicProcess:
        """Build the process."""
        self.check(world)
        on = np.maximum(1, np.rint(self.period * resolve(self.probabilities, world))).astype(np.int32)
        if self.phase == "turns":
            return CyclicProcess(self.period, on, self._compute_window_starts(int(on[0]), world))
        places = np.full_like(on, self.period) if self.phase == "uniform" else self.period - on
        offset = np.floor(stream(world.seed, "participation.cyclic").random(world.num_clients) * places)
        return CyclicProcess(self.period, on, offset.astype(np.int32))

    def _compute_window_starts(self, on: int, world: World) -> npt.NDArray[np.int32]:
        """Return the start of each client's window (N,) when groups take turns."""
        groups = np.arange(world.num_clients) * (self.period // on) // world.num_clients
        passed = int(stream(world.seed, "participation.cyclic").random() * on)
        return ((groups * on - passed) % self.period).astype(np.int32)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for probabilities outside (0, 1]."""
        yield from check_probabilities(self.probabilities)
        if self.phase == "turns" and not isinstance(self.probabilities, float | int):
            yield (
                "phase",
                "turns must have equal length: give one probability for all clients, not a list or a distribution",
            )

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a list of the wrong length."""
        yield from check_probabilities_for_clients(self.probabilities, world)
