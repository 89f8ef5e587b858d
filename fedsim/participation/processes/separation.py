"""Minimum separation: a client waits a number of rounds between two participations."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import derive_rng_key
from fedsim.participation import periodicity
from fedsim.participation.client_selection import sample_clients
from fedsim.participation.config import Participation, build_nested_process_environment, prefix_error_keys_with_section
from fedsim.participation.processes import AnyParticipation
from fedsim.participation.processes.full import Full, FullParticipationProcess

ESTIMATION_ROUNDS = 4096
"""The number of rounds that are simulated to estimate participation probabilities that have no closed form."""
_NEVER = -(2**62)  # The last round of a client that never took part. Differences to it still fit in int64.
FULL_PARTICIPATION = Full()
"""The default availability for minimum separation: all clients are available in every round."""


@dataclass(eq=False)
class MinParticipationGapProcess:
    """Samples `size` available clients per round, with at least `rounds` rounds between a client's participations.

    Each round depends on the earlier ones. Computing the rounds in increasing order is fast, but going back to an
    earlier round repeats the simulation from round 1.
    """

    seed: int
    inner: ParticipationProcess
    rounds: int
    size: int
    estimation_process: ParticipationProcess | None = None
    _last: Ids = field(init=False, repr=False)
    _round: int = field(default=0, init=False, repr=False)
    _cohort: Ids = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self._reset_participation_history()

    def _reset_participation_history(self) -> None:
        self._last = np.full(self.num_clients, _NEVER, np.int64)
        self._round = 0
        self._cohort = np.zeros(0, np.int64)

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return the sorted IDs of a round's participants, none of which has taken part too recently."""
        if round < self._round:
            self._reset_participation_history()
        while self._round < round:
            self._advance_one_round()
        return self._cohort.copy()

    def _advance_one_round(self) -> None:
        now = self._round + 1
        available = self.inner.cohort(now)
        eligible = available[now - self._last[available] >= self.rounds]
        self._cohort = sample_clients(eligible, self.size, self.seed, "participation.separation", now)
        self._round = now
        self._last[self._cohort] = now

    @property
    def period(self) -> int | None:
        """The number of rounds after which the clients' participation probabilities repeat, or None if it is unknown.

        The period is 1 if the probabilities are the same in every round.
        """
        # If every client takes part again as soon as its mandatory wait ends, the period is the length of that wait.
        if isinstance(self.inner, FullParticipationProcess):
            return self.rounds if self.size * self.rounds >= self.num_clients else 1
        may_stay_away = self.inner.probabilities is not None and (self.inner.probabilities < 1).all()
        return 1 if periodicity.get_participation_period(self.inner) == 1 and may_stay_away else None

    def expected(self, round: int) -> Vector | None:
        """Return each client's participation probability in one round, or None if it is unknown."""
        # This is usually the client's long-run participation rate. But if every client takes part again as soon as its
        # mandatory wait ends, the cohorts are fixed, and each probability is 0 or 1.
        if self.period == 1:
            return self.probabilities
        return (
            None
            if self.period is None
            else periodicity.cohort_to_indicator_vector(self.cohort(round), self.num_clients)
        )

    @cached_property
    def probabilities(self) -> Vector | None:
        """Each client's long-run participation rate, if clients must wait a minimum time between participations.

        The rate is exact if all clients are always available. Otherwise, it is estimated by a simulation, and the
        result is None if some client never took part in that simulation.
        """
        # The simulation uses another seed. It covers ESTIMATION_ROUNDS rounds, after a burn-in of `self.rounds` rounds.
        if isinstance(self.inner, FullParticipationProcess):
            return np.full(self.num_clients, min(self.size / self.num_clients, 1.0 / self.rounds))
        assert self.estimation_process is not None, "it is set whenever there is no closed form"
        counts = np.zeros(self.num_clients)
        for round in range(self.rounds + 1, self.rounds + ESTIMATION_ROUNDS + 1):
            counts[self.estimation_process.cohort(round)] += 1.0
        return counts / ESTIMATION_ROUNDS if counts.all() else None


@dataclass(frozen=True, kw_only=True)
class Separation(Participation):
    """Sample up to `size` clients per round from those that last took part at least `rounds` rounds ago.

    If a client takes part in rounds t < t', then t' - t >= rounds. This pattern is from Choquette-Choo et al.,
    "(Amplified) banded matrix factorization: a unified approach to private training", NeurIPS 2023.

    By default, all N clients are always available, and each has the participation rate min(size / N, 1 / rounds). To
    limit availability, give another participation process under the key `of`. The rates are then estimated by
    simulation, and the command `fedsim participation` lists them.
    """

    kind: Literal["separation"] = "separation"
    rounds: Annotated[int, Ge(1), Le(10**9)]
    """The minimum number of rounds between two participations of a client; 1 means no restriction."""
    size: Annotated[int, Ge(1)]
    """The number of clients to sample per round. If fewer clients are eligible, all of them take part."""
    of: AnyParticipation = FULL_PARTICIPATION
    """The participation process that decides which clients are available. By default, all clients are."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> MinParticipationGapProcess:
        """Build the process that enforces a minimum number of rounds between two participations of a client."""
        self.raise_if_invalid(world)
        inner = self.of.process(build_nested_process_environment(world, 0))
        if isinstance(inner, FullParticipationProcess):
            return MinParticipationGapProcess(world.seed, inner, self.rounds, self.size)
        other_seed = derive_rng_key(world.seed, "participation.separation.frequencies")
        # Keep the inner process, whose p_i may depend on the seed, and redraw only the selection.
        estimator = MinParticipationGapProcess(other_seed, inner, self.rounds, self.size)
        # A second instance of the inner process, because processes are fast only when rounds are requested in order.
        return MinParticipationGapProcess(
            world.seed, self.of.process(build_nested_process_environment(world, 0)), self.rounds, self.size, estimator
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the nested participation process for client availability is invalid."""
        yield from prefix_error_keys_with_section("of", self.of.find_problems())

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the cohort size or availability options do not fit the number of clients."""
        if self.size > world.num_clients:
            yield "size", f"must not exceed the number of clients ({world.num_clients}), got {self.size}"
        yield from prefix_error_keys_with_section(
            "of", self.of.find_client_count_problems(build_nested_process_environment(world, 0))
        )

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if no client is ever available to be sampled, and None otherwise."""
        return self.of.explain_no_participants(build_nested_process_environment(world, 0), rounds)
