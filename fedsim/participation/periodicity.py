"""Compute the participation probabilities of periodic processes, for single rounds and averaged over a period.

A process whose `probabilities` hold in every round has `period = 1`. A periodic process has a longer `period` and a
method `expected(round)`. That method returns each client's probability in the round, given the values that are drawn
once per run, such as the client's offset. For any other process, the probabilities of single rounds are unknown.
"""

from __future__ import annotations

from math import lcm, prod

import numpy as np

from fedsim.core import ParticipationProcess
from fedsim.core.contracts import Ids, Vector

# The limits on rounds, and on rounds times clients, for averaging participation probabilities over a period. They keep
# the computation under about 20 seconds.
MAX_PERIOD = 100_000
MAX_CLIENT_ROUNDS = 200_000_000


def get_participation_period(process: ParticipationProcess) -> int | None:
    """Return the number of rounds after which a process's participation probabilities repeat, or None if unknown."""
    period: int | None = getattr(process, "period", None)
    return period


def compute_common_period(periods: list[int | None]) -> int | None:
    """Return the number of rounds after which several periodic participation patterns all repeat.

    This is the least common multiple of their periods, or None if one period is unknown.
    """
    known = [period for period in periods if period is not None]
    return lcm(*known) if len(known) == len(periods) else None


def get_round_probabilities(process: ParticipationProcess, round: int) -> Vector | None:
    """Return each client's participation probability in one round, or None if it is unknown."""
    method = getattr(process, "expected", None)
    if method is None:
        return process.probabilities if get_participation_period(process) == 1 else None
    probabilities: Vector | None = method(round)
    return probabilities


def are_periodic_patterns_uncorrelated(periods: list[int | None]) -> bool:
    """Return whether participation patterns with these periods (in rounds) are uncorrelated over time.

    This holds if the periods are pairwise coprime, or if at most one pattern changes over time. A constant pattern has
    the period 1, and None stands for an unknown period. Uncorrelated patterns can be combined by multiplying their mean
    participation probabilities.

    >>> are_periodic_patterns_uncorrelated([1, 20, 7])
    True
    >>> are_periodic_patterns_uncorrelated([20, 15])
    False
    >>> are_periodic_patterns_uncorrelated([1, None, 1])
    True
    >>> are_periodic_patterns_uncorrelated([20, None])
    False
    """
    known = [period for period in periods if period is not None]
    if len(known) < len(periods):
        return len(known) == len(periods) - 1 and max(known, default=1) == 1
    return lcm(*known) == prod(known)


def compute_mean_probabilities(process: ParticipationProcess, closed_form: Vector | None = None) -> Vector | None:
    """Return each client's participation probability, averaged over one period of a participation process.

    The result is None if the probabilities are unknown or the average would take too long to compute.

    To avoid rounding errors, the caller can pass `closed_form`, the averages that a formula predicts. A predicted value
    is returned wherever it matches the computed average up to rounding.
    """
    rounds = get_participation_period(process)
    if rounds is None or rounds > MAX_PERIOD or rounds * process.num_clients > MAX_CLIENT_ROUNDS:
        return None
    total = np.zeros(process.num_clients)
    for round in range(1, rounds + 1):
        probabilities = get_round_probabilities(process, round)
        if probabilities is None:
            return None
        total += probabilities
    mean = total / rounds
    if closed_form is None:
        return mean
    # Sums of whole numbers are already exact.
    return np.where((total != np.rint(total)) & np.isclose(mean, closed_form, rtol=1e-12, atol=0), closed_form, mean)


def cohort_to_indicator_vector(cohort: Ids, num_clients: int) -> Vector:
    """Return the participation probabilities of a round with known participants: 1 for them and 0 for the others.

    >>> cohort_to_indicator_vector(np.array([0, 2]), 4).tolist()
    [1.0, 0.0, 1.0, 0.0]
    """
    probabilities = np.zeros(num_clients)
    probabilities[cohort] = 1.0
    return probabilities
