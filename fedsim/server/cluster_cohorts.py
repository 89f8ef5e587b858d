"""`clients_per_cluster`: select the same number of available clients from each cluster."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.participation.selection_round import SelectionRound
from fedsim.participation.simulator import ParticipationSimulator


def select_per_cluster(environment: ParticipationSimulator, size: int, seed: int, round: int, cluster_of: Ids) -> Ids:
    """Draw a round's clients uniformly within each cluster, tell the environment, and return those that are in time."""
    available = environment.process.cohort(round)
    draws = SelectionRound(round, available, size, seed)
    chosen = np.zeros(0, np.int64)
    for cluster in np.unique(cluster_of[available]):
        members = available[cluster_of[available] == cluster]
        chosen = np.union1d(chosen, draws.take_highest(members, np.zeros(len(members)), size))
    return environment.set_cohort(round, chosen, available).participants
