"""SCAFFOLD's partition: a fraction of the examples is assigned at random, and the rest by label."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import Ints, check_enough_examples, sort_examples_by_label
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class Similarity(PooledDataPartition):
    """Assigns a fraction of the examples at random. The rest is sorted by label and cut into one block per client.

    Karimireddy et al., "SCAFFOLD: stochastic controlled averaging for federated learning", ICML 2020, section 7 ("s %
    similar data"). The clients' sizes differ by at most one. Client 0 gets the first block, and so the smallest labels.
    If participation or speed also depends on the client id (`groups`, `two_level`), it correlates with the labels.
    """

    kind: Literal["similarity"] = "similarity"
    share: Annotated[float, Ge(0), Le(1)]
    """The fraction of each client's examples that is assigned at random: 1 is IID, and 0 is sorted by label."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        count = len(labels)
        check_enough_examples(count, clients, 1)
        num_random = round(self.share * count)
        shuffled = create_generator(seed, "partition.similarity").permutation(count)
        is_sorted = np.ones(count, bool)
        is_sorted[shuffled[:num_random]] = False
        order = sort_examples_by_label(labels, seed)
        ids = np.arange(clients)
        block_sizes = (count - num_random) // clients + (ids < (count - num_random) % clients)
        sizes = count // clients + (ids < count % clients)
        owners = np.empty(count, np.int64)
        owners[order[is_sorted[order]]] = np.repeat(ids, block_sizes)
        owners[shuffled[:num_random]] = np.repeat(ids, sizes - block_sizes)  # Fill the clients up to equal sizes.
        return owners
