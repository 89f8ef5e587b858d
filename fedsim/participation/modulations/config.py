"""The base class for time-varying participation probabilities, and the process that applies them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.errors import raise_first_problem
from fedsim.core.rng import derive_rng_key, draw_uniforms
from fedsim.participation import periodicity

UNKNOWN_PROBABILITIES_MESSAGE = (
    "needs known participation probabilities p_i, but this process has none; use sine or staircase"
)


@dataclass(frozen=True, kw_only=True)
class Modulation(ABC):
    """Base class for patterns that vary the clients' participation probabilities periodically over the rounds.

    A subclass sets `kind` to its name in a scenario.
    """

    kind: str
    """The name that selects this pattern of time-varying participation in a scenario."""
    period: Annotated[int, Ge(3), Le(10**6)] = 20
    """The number of rounds after which the participation probabilities repeat."""

    @abstractmethod
    def compute_probability_multiplier(self, round: int) -> float:
        """Return the factor in (0, 1] that multiplies the participation probabilities in the given round.

        The first round has the number 1.
        """

    def compute_client_keep_probability(self, probabilities: Vector | None, round: int) -> Any:
        """Return the probability that an available client still takes part in a round, as one number or one per client.

        Dropping the other clients at random makes the participation probabilities vary over time.
        """
        return self.compute_probability_multiplier(round)

    @property
    def needs_probabilities(self) -> bool:
        """Whether this pattern of time-varying participation requires known participation probabilities."""
        return False

    def compute_mean_probabilities(self, probabilities: Vector) -> Vector:
        """Return each client's time-varying participation probability, averaged over one period of the pattern."""
        return np.asarray(
            probabilities * np.mean([self.compute_probability_multiplier(t) for t in range(1, self.period + 1)])
        )

    def find_probability_problems(self, probabilities: Vector | None) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if this time-varying pattern cannot be applied to the clients' probabilities.

        That is the case if the pattern needs probabilities that are unknown, or if a client could never take part.
        """
        if probabilities is None and self.needs_probabilities:
            yield "modulate.kind", f"{self.kind} {UNKNOWN_PROBABILITIES_MESSAGE}"
        never = (
            np.zeros(0, np.int64)
            if probabilities is None
            else np.flatnonzero(self.compute_mean_probabilities(probabilities) == 0)
        )
        if probabilities is not None and never.size:
            example = f"client {never[0]} (p = {probabilities[never[0]]:g}) stays below the cutoff in every round"
            total = f"{len(never)} of {len(probabilities)} clients could never participate"
            yield "modulate.cutoff", f"{example}, and {total}; lower the cutoff, or raise the probabilities"

    def wrap_participation_process(
        self, process: ParticipationProcess, world: EnvironmentInfo
    ) -> TimeVaryingParticipation:
        """Wrap a participation process so that its participation probabilities vary over time.

        Raises
        ------
        ScenarioError : the participation probabilities are needed but unknown, or a client could never take part.
        """
        raise_first_problem("participation", self.find_probability_problems(process.probabilities))
        return TimeVaryingParticipation(world.seed, process, self)


@dataclass(frozen=True, eq=False)
class TimeVaryingParticipation:
    """Makes participation vary over time by randomly dropping clients that another participation process selects.

    Suppose that the other process selects client i with probability p_i, and that the desired probability in round t is
    p_i(t) <= p_i. A selected client is then kept with probability p_i(t) / p_i. This works for any process. Clients
    that take part independently of each other remain independent.
    """

    seed: int
    inner: ParticipationProcess
    modulation: Modulation

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return the IDs of a round's participants, after randomly dropping clients to vary participation over time."""
        available = self.inner.cohort(round)
        keep_probability = self.modulation.compute_client_keep_probability(self._unmodulated_probabilities, round)
        # Each draw is derived from the client's ID, so that it does not depend on the other available clients.
        numbers = draw_uniforms(derive_rng_key(self.seed, "participation.modulate", round), available)
        available = available[
            numbers < (keep_probability if np.ndim(keep_probability) == 0 else keep_probability[available])
        ]
        return np.asarray(available, np.int64)

    @cached_property
    def _unmodulated_probabilities(self) -> Vector | None:
        return self.inner.probabilities

    @property
    def period(self) -> int | None:
        """The number of rounds after which the time-varying participation probabilities repeat, or None if unknown."""
        # Both the wrapped process and the pattern that scales its probabilities, such as a sine wave, must repeat.
        return periodicity.compute_common_period(
            [periodicity.get_participation_period(self.inner), self.modulation.period]
        )

    def expected(self, round: int) -> Vector | None:
        """Return each client's participation probability in one round, or None if it is unknown."""
        base = periodicity.get_round_probabilities(self.inner, round)
        return (
            None
            if base is None
            else np.asarray(
                base * self.modulation.compute_client_keep_probability(self._unmodulated_probabilities, round)
            )
        )

    @cached_property
    def probabilities(self) -> Vector | None:
        """Each client's time-varying participation probability, averaged over all rounds.

        The result is None if the probabilities are unknown or the average would take too long to compute.
        """
        # A periodic pattern, such as a sine wave, scales the probabilities of the wrapped process. If that process is
        # periodic too, the two can be correlated. The average then needs the probabilities of every single round.
        if self._unmodulated_probabilities is None:
            return None
        closed_form = self.modulation.compute_mean_probabilities(self._unmodulated_probabilities)
        independent = periodicity.are_periodic_patterns_uncorrelated(
            [periodicity.get_participation_period(self.inner), self.modulation.period]
        )
        return closed_form if independent else periodicity.compute_mean_probabilities(self, closed_form)
