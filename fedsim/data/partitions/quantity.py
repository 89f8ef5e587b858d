"""The partition `quantity`, which gives the clients different amounts of data, with log-normal sizes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import (
    Ints,
    assign_examples_by_shares,
    check_enough_examples,
    fill_clients_to_minimum_size,
)
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class Quantity(PooledDataPartition):
    """Quantity skew: examples are assigned at random, with client sizes proportional to exp(sigma z), z ~ N(0, 1)."""

    kind: Literal["quantity"] = "quantity"
    sigma: Annotated[float, Ge(0)] = 1.0
    """The standard deviation of the logarithm of a client's size; 0 gives equal sizes."""
    min_examples: Annotated[int, Ge(1)] = 1
    """The minimum number of examples per client. A smaller client receives random examples from the largest ones."""

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        check_enough_examples(len(labels), clients, self.min_examples)
        logs = self.sigma * create_generator(seed, "partition.quantity").standard_normal(clients)
        sizes = np.exp(logs - logs.max())  # Only ratios matter, and a large sigma would overflow.
        owners = np.empty(len(labels), np.int64)
        owners[create_generator(seed, "partition.shuffle").permutation(len(labels))] = assign_examples_by_shares(
            len(labels), sizes / sizes.sum()
        )
        return fill_clients_to_minimum_size(owners, clients, self.min_examples, seed)

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.min_examples
