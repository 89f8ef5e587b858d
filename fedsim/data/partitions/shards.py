"""The non-IID partition `shards`, which gives each client a few shards of examples that are sorted by label."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import Ints, check_enough_examples, sort_examples_by_label
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class Shards(PooledDataPartition):
    """Sorts the examples by label, cuts them into equal shards, and gives each client `per_client` random shards.

    McMahan et al., "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017,
    section 3, which uses 2 shards per client.
    """

    kind: Literal["shards"] = "shards"
    per_client: Annotated[int, Ge(1)] = 2
    """The number of shards per client, which is roughly the number of labels that a client has."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        check_enough_examples(len(labels), clients, self.per_client)
        shards = clients * self.per_client
        # Each client id occurs `per_client` times.
        shard_owners = create_generator(seed, "partition.shards").permutation(shards) % clients
        owners = np.empty(len(labels), np.int64)
        owners[sort_examples_by_label(labels, seed)] = shard_owners[np.arange(len(labels)) * shards // len(labels)]
        return owners

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.per_client
