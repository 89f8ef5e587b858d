"""Independent participation: one Bernoulli draw per client and round."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Literal

import numpy as np

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import BernoulliThresholds, draw_uniform_per_client
from fedsim.participation.config import ParticipationWithProbabilities
from fedsim.participation.distributions import (
    Probabilities,
    resolve_probabilities,
)


@dataclass(frozen=True, eq=False)
class BernoulliProcess:
    """Samples each client independently in each round, with the client's own participation probability.

    For a fixed seed, raising a client's probability only adds rounds in which that client takes part.
    """

    seed: int
    probabilities: Vector
    period: ClassVar[int] = 1

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return len(self.probabilities)

    @cached_property
    def sampling_thresholds(self) -> BernoulliThresholds:
        """The clients' participation probabilities, converted to thresholds for the raw output of the random generator.

        A client takes part in a round if its random number is below its threshold. This is faster than converting the
        random numbers to floats.
        """
        return BernoulliThresholds.from_probabilities(self.probabilities)

    def cohort(self, round: int) -> Ids:
        """Return the IDs of a round's participants, chosen by one independent Bernoulli draw per client."""
        draws = draw_uniform_per_client(self.seed, "participation.bernoulli", round, len(self.probabilities))
        return np.flatnonzero(draws.is_below_probability(self.sampling_thresholds)).astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class Bernoulli(ParticipationWithProbabilities):
    """Each client takes part with its own probability, independently in every round."""

    kind: Literal["bernoulli"] = "bernoulli"
    probabilities: Probabilities
    """The probability that a client takes part in a round: a number in (0, 1], a list with one entry per client, or a
    distribution (`law:`)."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> BernoulliProcess:
        """Build the process that samples each client independently in each round."""
        self.raise_if_invalid(world)
        return BernoulliProcess(world.seed, resolve_probabilities(self.probabilities, world))
