"""The base class of `modulate:`, and the process that applies a modulation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import Process, ScenarioError, World
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import digest, uniforms
from fedsim.participation import rhythm

UNKNOWN = "compares p_i(t) with its cutoff, but this process has no known p_i; use sine or staircase"


@dataclass(frozen=True, kw_only=True)
class Modulation(ABC):
    """Turns each client's probability p_i into a periodic p_i(t) of the round t. A subclass sets `kind` to its name."""

    kind: str
    """The name of this modulation."""
    period: Annotated[int, Ge(3), Le(10**6)] = 20
    """Rounds after which the modulation repeats."""

    @abstractmethod
    def factor(self, round: int) -> float:
        """Return the factor, in (0, 1], that multiplies the probabilities in a round (1-based)."""

    def kept(self, probabilities: Vector | None, round: int) -> Any:
        """Return the probability p_i(t) / p_i of keeping a client in a round: one number for all clients, or (N,)."""
        return self.factor(round)

    @property
    def needs_probabilities(self) -> bool:
        """Whether this modulation works only with a process whose p_i are known."""
        return False

    def known(self, probabilities: Vector) -> Vector:
        """Return each client's mean participation probability over one period (N,)."""
        return np.asarray(probabilities * np.mean([self.factor(t) for t in range(1, self.period + 1)]))

    def unfit(self, own: Vector | None) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if the p_i are needed but unknown, or if a client could never take part."""
        if own is None and self.needs_probabilities:
            yield "modulate.kind", f"{self.kind} {UNKNOWN}"
        never = np.zeros(0, np.int64) if own is None else np.flatnonzero(self.known(own) == 0)
        if own is not None and never.size:
            yield (
                "modulate.cutoff",
                f"client {never[0]} (p = {own[never[0]]:g}) stays below the cutoff in every round, and {len(never)} "
                f"of {len(own)} clients could never participate; lower the cutoff, or raise the probabilities",
            )

    def over(self, process: Process, world: World) -> ModulatedProcess:
        """Return a process with its probabilities modulated.

        Raises
        ------
        ScenarioError : the p_i are needed but unknown, or a client could never take part.
        """
        for key, message in self.unfit(process.probabilities):
            raise ScenarioError(f"participation.{key}: {message}")
        return ModulatedProcess(world.seed, process, self)


@dataclass(frozen=True, eq=False)
class ModulatedProcess:
    """Keeps each client of the inner process with probability p_i(t) / p_i <= 1, by an independent draw.

    So P(i in S_t) = p_i(t) for any inner process, and independent clients stay independent.
    """

    seed: int
    inner: Process
    modulation: Modulation

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return the clients of the inner cohort that are kept in this round."""
        there = self.inner.cohort(round)
        kept = self.modulation.kept(self._base_probabilities, round)
        # Keyed by client id, so that a draw does not depend on the other available clients.
        numbers = uniforms(digest(self.seed, "participation.modulate", round), there)
        there = there[numbers < (kept if np.ndim(kept) == 0 else kept[there])]
        return np.asarray(there, np.int64)

    @cached_property
    def _base_probabilities(self) -> Vector | None:
        return self.inner.probabilities

    @property
    def period(self) -> int | None:
        """The number of rounds after which both the process and the modulation repeat, or None if it is unknown."""
        return rhythm.compute_common_period([rhythm.get_period(self.inner), self.modulation.period])

    def expected(self, round: int) -> Vector | None:
        """Return each client's probability in a round (N,), or None if the inner process does not provide it."""
        own = rhythm.get_round_probabilities(self.inner, round)
        return None if own is None else np.asarray(own * self.modulation.kept(self._base_probabilities, round))

    @cached_property
    def probabilities(self) -> Vector | None:
        """The mean of p_i(t) (N,), or None if the inner process does not know its p_i.

        If the inner process is periodic too, the mean is computed round by round, because the two can be correlated. It
        is None if that would take too long, or if the inner p_i(t) are unknown.
        """
        if self._base_probabilities is None:
            return None
        closed = self.modulation.known(self._base_probabilities)
        apart = rhythm.are_periods_independent([rhythm.get_period(self.inner), self.modulation.period])
        return closed if apart else rhythm.compute_mean_probabilities(self, closed)
