"""Participation probabilities of periodic processes: the mean of p_i(t) over one period.

A process whose `probabilities` hold in every round has `period = 1`. A periodic process has a longer `period` and a
method `expected(round)`, which returns P(i in S_t) given the run's one-time draws, such as each client's offset. For a
process with neither, the probabilities of single rounds are unknown.
"""

from __future__ import annotations

from math import lcm, prod

import numpy as np

from fedsim.core import Process
from fedsim.core.contracts import Ids, Vector

LONGEST, MOST = 100_000, 200_000_000
"""The limits on rounds, and on rounds times clients, for computing the mean. They keep it to about 20 seconds."""


def get_period(process: Process) -> int | None:
    """Return the period of a process's p_i(t) in rounds, or None if it is unknown."""
    found: int | None = getattr(process, "period", None)
    return found


def compute_common_period(periods: list[int | None]) -> int | None:
    """Return the least common multiple of the periods, or None if one of them is unknown."""
    known = [one for one in periods if one is not None]
    return lcm(*known) if len(known) == len(periods) else None


def get_round_probabilities(process: Process, round: int) -> Vector | None:
    """Return each client's participation probability in a round (N,), or None if it is unknown."""
    value = getattr(process, "expected", None)
    if value is None:
        return process.probabilities if get_period(process) == 1 else None
    found: Vector | None = value(round)
    return found


def are_periods_independent(periods: list[int | None]) -> bool:
    """Return whether the mean of a product of factors with these periods equals the product of their means.

    This holds if the periods are pairwise coprime, or if at most one factor varies.

    >>> are_periods_independent([1, 20, 7])
    True
    >>> are_periods_independent([20, 15])
    False
    >>> are_periods_independent([1, None, 1])
    True
    >>> are_periods_independent([20, None])
    False
    """
    known = [one for one in periods if one is not None]
    if len(known) < len(periods):
        return len(known) == len(periods) - 1 and max(known, default=1) == 1
    return lcm(*known) == prod(known)


def compute_mean_probabilities(process: Process, closed: Vector | None = None) -> Vector | None:
    """Return the mean of p_i(t) over a period (N,), or None if it is unknown or too slow to compute.

    `closed` is the closed form for uncorrelated factors. Where it agrees, it is used, because it has no rounding error.
    """
    rounds = get_period(process)
    if rounds is None or rounds > LONGEST or rounds * process.num_clients > MOST:
        return None
    total = np.zeros(process.num_clients)
    for round in range(1, rounds + 1):
        found = get_round_probabilities(process, round)
        if found is None:
            return None
        total += found
    counted = total / rounds
    if closed is None:
        return counted
    # Sums of whole numbers are already exact.
    return np.where((total != np.rint(total)) & np.isclose(counted, closed, rtol=1e-12, atol=0), closed, counted)


def cohort_to_probabilities(cohort: Ids, num_clients: int) -> Vector:
    """Return p_i(t) of a deterministic round (N,): 1 for the cohort and 0 for all other clients.

    >>> cohort_to_probabilities(np.array([0, 2]), 4).tolist()
    [1.0, 0.0, 1.0, 0.0]
    """
    found = np.zeros(num_clients)
    found[cohort] = 1.0
    return found
