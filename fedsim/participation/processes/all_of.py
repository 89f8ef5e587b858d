"""The intersection of several participation processes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, reduce
from typing import Annotated, Literal

import numpy as np
from annotated_types import MinLen

from fedsim.core import Process, World
from fedsim.core.contracts import Ids, Vector
from fedsim.participation import rhythm
from fedsim.participation.config import Participation, build_part_world, prefix_problems
from fedsim.participation.processes import AnyParticipation


@dataclass(frozen=True)
class AllOfProcess:
    """The intersection of the cohorts of independent processes."""

    num_clients: int
    parts: tuple[Process, ...]

    def cohort(self, round: int) -> Ids:
        """Return the ids that are in every part's cohort."""
        present = np.ones(self.num_clients, bool)
        for part in self.parts:
            there = np.zeros(self.num_clients, bool)
            there[part.cohort(round)] = True
            present &= there
        return np.flatnonzero(present).astype(np.int64)

    @property
    def period(self) -> int | None:
        """The number of rounds after which all combined processes repeat, or None if a period is unknown."""
        return rhythm.compute_common_period([rhythm.get_period(part) for part in self.parts])

    def expected(self, round: int) -> Vector | None:
        """Return the product of the processes' probabilities in a round (N,), or None if one of them is unknown."""
        return _multiply_shares([rhythm.get_round_probabilities(part, round) for part in self.parts])

    @cached_property
    def probabilities(self) -> Vector | None:
        """The product of the parts' probabilities (N,), or None if one of them is unknown.

        For periodic parts whose periods are not coprime, the rounds in which they overlap are counted instead. The
        result is None if counting would take too long.
        """
        if rhythm.are_periods_independent([rhythm.get_period(part) for part in self.parts]):
            return _multiply_shares([part.probabilities for part in self.parts])
        moving = tuple(part for part in self.parts if rhythm.get_period(part) != 1)
        closed = _multiply_shares([part.probabilities for part in moving])
        steady = [part.probabilities for part in self.parts if rhythm.get_period(part) == 1]
        return _multiply_shares(
            [rhythm.compute_mean_probabilities(AllOfProcess(self.num_clients, moving), closed), *steady]
        )


def _multiply_shares(shares: list[Vector | None]) -> Vector | None:
    known = [share for share in shares if share is not None]
    return reduce(np.multiply, known) if len(known) == len(shares) else None


@dataclass(frozen=True, kw_only=True)
class AllOf(Participation):
    """A client takes part in a round only if each of several independent processes includes it.

    p_i is the product of the parts' probabilities. For several periodic parts, such as `cyclic` or modulated processes,
    p_i is counted over their common period.
    """

    kind: Literal["all_of"] = "all_of"
    processes: Annotated[tuple[AnyParticipation, ...], MinLen(1)]
    """The processes, each over all clients."""

    def bare(self, world: World) -> AllOfProcess:
        """Build the process."""
        self.check(world)
        parts = (config.process(inner) for config, inner in zip(self.processes, self.inner(world), strict=True))
        return AllOfProcess(world.num_clients, tuple(parts))

    def inner(self, world: World) -> list[World]:
        """Return each part's `World`: the same clients with a different seed."""
        return [build_part_world(world, k) for k in range(len(self.processes))]

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid options of the parts."""
        if not self.processes:
            yield "processes", "needs at least one process"
        for k, config in enumerate(self.processes):
            yield from prefix_problems(f"processes.{k}", config.problems())

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for parts that do not fit the clients."""
        for k, config in enumerate(self.processes):
            yield from prefix_problems(f"processes.{k}", config.misfits(world))

    def nobody_comes(self, world: World, rounds: int) -> str | None:
        """Return why one part is always empty, which makes the intersection empty too."""
        why = (part.nobody_comes(inner, rounds) for part, inner in zip(self.processes, self.inner(world), strict=True))
        return next((text for text in why if text is not None), None)
