"""Correlated outages: a random group of clients becomes unavailable for several rounds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import BernoulliThresholds, derive_rng_key, draw_uniform_per_client, draw_uniforms
from fedsim.participation.config import Participation

_ROUND_OFFSET = 2**40  # Outages can begin before round 1, but random keys must not be negative.


@dataclass(frozen=True)
class OutageProcess:
    """Simulates random outages, each of which makes a random group of clients unavailable for `duration` rounds.

    An outage may already be in progress when the run starts, so that round 1 has the same distribution as later rounds.
    """

    # A round depends only on the outages of the last `duration` rounds, so any round can be computed directly.

    seed: int
    num_clients: int
    rate: float
    duration: int
    share: float
    period: ClassVar[int] = 1

    def cohort(self, round: int) -> Ids:
        """Return the IDs of the clients that are not affected by any outage in a round."""
        starts = np.arange(round - self.duration + 1, round + 1)
        begins = draw_uniforms(derive_rng_key(self.seed, "participation.outage"), starts + _ROUND_OFFSET) < self.rate
        available = np.ones(self.num_clients, bool)
        hit = BernoulliThresholds.from_probabilities(self.share)
        for start in starts[begins].tolist():
            # The draw depends on the outage's first round, so that the same clients stay away until it ends.
            available &= ~draw_uniform_per_client(
                self.seed, "participation.outage.group", start, self.num_clients
            ).is_below_probability(hit)
        return np.flatnonzero(available).astype(np.int64)

    @property
    def probabilities(self) -> Vector:
        """The probability that each client is available in a round, which is (1 - rate * share)**duration."""
        return np.full(self.num_clients, (1.0 - self.rate * self.share) ** self.duration)


@dataclass(frozen=True, kw_only=True)
class Outage(Participation):
    """All clients are available, except during random outages that affect a group of them.

    In each round, an outage begins with probability `rate`. It affects each client with probability `share` and lasts
    `duration` rounds. Outages may overlap. A client is available with probability (1 - rate * share)**duration. Use
    `all_of` to combine outages with another process.
    """

    kind: Literal["outage"] = "outage"
    rate: Annotated[float, Gt(0), Le(1)] = 0.02
    """The probability that a new outage begins in a round."""
    duration: Annotated[int, Ge(1)] = 10
    """The number of rounds that an outage lasts, including the round in which it begins."""
    share: Annotated[float, Gt(0), Le(1)] = 0.2
    """The expected fraction of the clients that one outage affects."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> OutageProcess:
        """Build the process that simulates random outages of groups of clients."""
        self.raise_if_invalid(world)
        return OutageProcess(world.seed, world.num_clients, self.rate, self.duration, self.share)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the outages would prevent all clients from ever taking part."""
        if self.rate * self.share >= 1:
            yield "rate", "with rate 1 and share 1 no client could ever participate; lower one of them"
