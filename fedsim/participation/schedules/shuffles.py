"""Schedules that each remove one more property of a run's cohorts.

    shuffled_rounds    the same cohorts in random order, without long stretches and rhythms
    shuffled_clients   cohorts of those sizes, drawn uniformly, so also without unequal rates and who comes together
    full               all clients in every round

The draws depend on the seed alone, so that methods with equal cohorts get equal shuffles.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import create_generator
from fedsim.participation.client_selection import sample_clients

ACTUAL = "actual"
SHUFFLED_ROUNDS = "shuffled_rounds"
SHUFFLED_CLIENTS = "shuffled_clients"
FULL = "full"


def shuffle_cohorts(schedule: str, cohorts: Sequence[Ids], clients: Ids, seed: int) -> list[Ids]:
    """Return a schedule's cohorts. `clients` are all that may train."""
    if schedule == FULL:
        return [clients] * len(cohorts)
    reordered = [cohorts[k] for k in create_generator(seed, "explain.rounds").permutation(len(cohorts))]
    if schedule == SHUFFLED_ROUNDS:
        return reordered
    # The sizes keep the shuffled order, or their daily rhythm would return and count as unequal participation.
    return [sample_clients(clients, len(one), seed, "explain.clients", round) for round, one in enumerate(reordered, 1)]


def shuffle_probabilities(schedule: str, probabilities: Vector, clients: Ids) -> Vector:
    """Return what a rule is told on a schedule, if it is told these probabilities on the actual one."""
    own = probabilities[clients]
    # Held-out clients need a positive entry too.
    told = np.full(len(probabilities), 1.0 if schedule == FULL else own.mean())
    if schedule == SHUFFLED_ROUNDS:
        told[clients] = own
    return told
