"""The non-IID partition `dirichlet`, which draws each label's distribution over the clients from a Dirichlet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import (
    Ints,
    assign_examples_by_shares,
    assign_examples_label_by_label,
    check_enough_examples,
    fill_clients_to_minimum_size,
)
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class Dirichlet(PooledDataPartition):
    """Label skew: each label's examples are divided in proportion to a Dirichlet(alpha) draw over the clients.

    Yurochkin et al., "Bayesian nonparametric federated learning of neural networks", ICML 2019, section 4. This is the
    `Dir(alpha)` label imbalance of Li et al., "Federated learning on non-IID data silos", ICDE 2022.
    """

    kind: Literal["dirichlet"] = "dirichlet"
    alpha: Annotated[float, Gt(0)]
    """The Dirichlet concentration: 0.1 gives most clients one or two labels, and 100 is close to IID."""
    min_examples: Annotated[int, Ge(1)] = 1
    """The minimum number of examples per client. A smaller client receives random examples from the largest ones."""
    capped: bool = False
    """Whether a client that already has the mean size gets nothing of the remaining labels, which are taken in order.
    The code of Li et al. has this cap."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        check_enough_examples(len(labels), clients, self.min_examples)
        counts = np.bincount(labels)
        sizes = np.zeros(clients, np.int64)

        def draw_shares(label: int) -> Vector:
            # Drawing over the open clients equals rescaling their shares, and cannot divide by 0.
            is_open = sizes < len(labels) / clients
            shares = np.zeros(clients)
            generator = create_generator(seed, "partition.dirichlet", label)
            shares[is_open] = generator.dirichlet(np.full(is_open.sum(), self.alpha))
            if self.capped:
                sizes[:] += np.bincount(assign_examples_by_shares(counts[label], shares), minlength=clients)
            return shares

        owners = assign_examples_label_by_label(labels, seed, draw_shares)
        return fill_clients_to_minimum_size(owners, clients, self.min_examples, seed)

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.min_examples
