"""The IID partition, which assigns the examples to clients uniformly at random."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import Ints, check_enough_examples
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class Iid(PooledDataPartition):
    """Assigns the examples to clients at random. The clients' sizes differ by at most one."""

    kind: Literal["iid"] = "iid"

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        check_enough_examples(len(labels), clients, 1)
        owners = np.empty(len(labels), np.int64)
        owners[create_generator(seed, "partition.iid").permutation(len(labels))] = np.arange(len(labels)) % clients
        return owners
