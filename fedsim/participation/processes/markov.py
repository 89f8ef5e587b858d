"""Availability that is correlated over time: a two-state Markov chain for each client."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core import World
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import BernoulliThresholds, Mask, draw_round_uniforms
from fedsim.participation.config import Participation
from fedsim.participation.distributions import (
    Probabilities,
    check_probabilities,
    check_probabilities_for_clients,
    resolve,
)


class MarkovProcess:
    """The clients' chains, as a function of keyed random numbers, so that any round can be computed directly.

    One uniform number u per (round, client) decides both transitions: away -> present if u < A, and present -> present
    if u < 1 - D. After about log(N)/(A + D) rounds, the composition of these maps no longer depends on the starting
    state. A round is therefore computed by going back until the map is constant, or to the last requested round, or to
    round 1. Requested in order, each round costs one step. This is coupling from the past (Propp and Wilson 1996).
    """

    def __init__(self, seed: int, probabilities: Vector, rise: Vector, fall: Vector) -> None:
        self.seed = seed
        self.probabilities = probabilities
        # A client that switches in every round is periodic, so its p_i does not hold for single rounds.
        self.period = None if ((rise == 1) & (fall == 1)).any() else 1
        self._rise, self._stay = (
            BernoulliThresholds.from_probabilities(rise),
            BernoulliThresholds.from_probabilities(1.0 - fall),
        )
        start = draw_round_uniforms(seed, "participation.markov.start", 1, len(probabilities)).below(
            BernoulliThresholds.from_probabilities(probabilities)
        )
        self._start: tuple[int, Mask] = (1, start)
        self._memo = self._start  # the last requested round; only a cache

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return len(self.probabilities)

    def cohort(self, round: int) -> Ids:
        """Return the ids whose chain is in the state present."""
        known, state = self._memo if self._memo[0] <= round else self._start
        if round > known:
            if_away, if_present = self._compute_transitions(round)
            for step in range(round - 1, known, -1):
                if np.array_equal(if_away, if_present):  # earlier rounds no longer matter
                    break
                comes, stays = self._compute_transitions(step)
                # Apply the earlier step first, then the composition of the later ones.
                if_away, if_present = np.where(comes, if_present, if_away), np.where(stays, if_present, if_away)
            state = np.where(state, if_present, if_away)
        self._memo = (round, state)
        return np.flatnonzero(state).astype(np.int64)

    def _compute_transitions(self, round: int) -> tuple[Mask, Mask]:
        """Return the state in this round for a client that was away, and for one that was present, (N,) each."""
        numbers = draw_round_uniforms(self.seed, "participation.markov", round, self.num_clients)
        return numbers.below(self._rise), numbers.below(self._stay)


@dataclass(frozen=True, kw_only=True)
class Markov(Participation):
    """Each client switches between present and away by its own two-state Markov chain.

    p_i is the stationary probability. A = P(away -> present) is `activation`, and D = P(present -> away) = A (1/p_i -
    1). If D would exceed 1, both are divided by D, which preserves p_i. The chain starts from its stationary
    distribution. A client stays present for 1/D rounds and away for 1/A rounds on average, and its states k rounds
    apart have correlation (1 - A - D)**k.
    """

    kind: Literal["markov"] = "markov"
    probabilities: Probabilities
    """The stationary p_i: a number in (0, 1], a list with one entry per client, or a distribution (`law:`)."""
    activation: Annotated[float, Gt(0), Le(1)] = 0.05
    """The probability that a client that is away returns in the next round."""

    def bare(self, world: World) -> MarkovProcess:
        """Build the process."""
        self.check(world)
        probabilities = resolve(self.probabilities, world)
        rise, fall = self.rates(probabilities)
        return MarkovProcess(world.seed, probabilities, rise, fall)

    def rates(self, probabilities: Vector) -> tuple[Vector, Vector]:
        """Return each client's probabilities of returning (A) and of leaving (D) in a round, (N,) each.

        >>> rise, fall = Markov(probabilities=0.5, activation=0.5).rates(np.array([0.5, 0.25, 1.0]))
        >>> rise.round(4).tolist(), fall.tolist()
        ([0.5, 0.3333, 0.5], [0.5, 1.0, 0.0])
        """
        fall = self.activation * (1.0 / probabilities - 1.0)
        scale = np.maximum(fall, 1.0)
        return self.activation / scale, fall / scale

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for probabilities outside (0, 1]."""
        yield from check_probabilities(self.probabilities)

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a list of the wrong length."""
        yield from check_probabilities_for_clients(self.probabilities, world)
