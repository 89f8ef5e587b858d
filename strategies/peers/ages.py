"""The models' ages, by which a returning client chooses the model to copy under `rejoin: pull`."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.graphs.graph import Graph, mark_clients
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix


@dataclass(frozen=True)
class ModelAges:
    """The age t_i of each client's model, and the clients that trained in the last round."""

    ages: Ids
    trained: Ids

    @staticmethod
    def create(num_clients: int) -> ModelAges:
        return ModelAges(np.zeros(num_clients, np.int64), np.zeros(0, np.int64))

    def choose_pulls(self, live: Graph) -> Graph:
        """Return the edge to each returning client from its oldest neighbor, if that one's model is older."""
        is_older = self.ages[live.senders] > self.ages[live.receivers]
        offers = live.select_edges(is_older & ~mark_clients(self.trained, live.num_clients)[live.receivers])
        best_first = np.lexsort((offers.senders, -self.ages[offers.senders]))
        receivers, first = np.unique(offers.receivers[best_first], return_index=True)
        return Graph(live.num_clients, receivers, offers.senders[best_first][first])

    def add_round(self, pulls: Graph, trained: Ids, rows: SparseMixingMatrix) -> ModelAges:
        """Return the ages after pulling, training and merging. A model of weight 0 is not merged."""
        ages = self.ages.copy()
        ages[pulls.receivers] = ages[pulls.senders]
        ages[trained] += 1
        merged = rows.weights > 0
        np.maximum.at(ages, rows.receivers[merged], ages[rows.senders[merged]])
        return ModelAges(ages, trained)
