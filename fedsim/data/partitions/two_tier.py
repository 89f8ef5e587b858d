"""Label skew that correlates with the speed or availability of a client's device."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import (
    Ints,
    assign_examples_label_by_label,
    check_enough_examples,
    fill_clients_to_minimum_size,
)
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class TwoTier(PooledDataPartition):
    """Label skew that correlates with client speed: fast and slow clients get different shares of each label.

    Of N clients, the first round(share * N) form the fast tier, and the others form the slow tier. The distribution
    `two_level` groups clients in the same way when it sets their speeds or participation probabilities. Fast or often
    available clients therefore have different labels than the others.

    Each label's examples are divided in two steps:

    1. Between the tiers, by a draw from Dirichlet(tilt * (share, 1 - share)). On average, the fast tier gets `share`.
    2. Among the clients of each tier, by a draw from Dirichlet(alpha).

    With a large `tilt`, each tier has an ordinary `dirichlet` partition, and speed is independent of the labels.
    """

    kind: Literal["two_tier"] = "two_tier"
    share: Annotated[float, Gt(0), Lt(1)] = 0.5
    """The fraction of the clients that count as fast. They have the lowest ids."""
    alpha: Annotated[float, Gt(0)]
    """The Dirichlet concentration among the clients of one tier (fast or slow): 0.1 gives most clients one or two
    labels, and 100 is close to IID."""
    tilt: Annotated[float, Gt(0)] = 0.5
    """The Dirichlet concentration between the fast and the slow clients. If it is small, each label goes mostly to one
    group. If it is large, both groups get all labels."""
    min_examples: Annotated[int, Ge(1)] = 1
    """The minimum number of examples per client. A smaller client receives random examples from the largest ones."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example.

        Raises
        ------
        ScenarioError : there are too few examples, or a tier without clients.
        """
        check_enough_examples(len(labels), clients, self.min_examples)
        fast = round(self.share * clients)
        if not 0 < fast < clients:
            text = f"{self.share:g} of {clients} clients leaves the fast or slow tier empty; use a share closer to 0.5"
            raise ScenarioError(f"data.partition.share: {text}")

        def draw_shares(label: int) -> Vector:
            rng = create_generator(seed, "partition.two_tier", label)
            between = rng.dirichlet(self.tilt * np.array([self.share, 1 - self.share]))
            within = [rng.dirichlet(np.full(size, self.alpha)) for size in (fast, clients - fast)]
            return np.concatenate([part * draw for part, draw in zip(between, within, strict=True)])

        return fill_clients_to_minimum_size(
            assign_examples_label_by_label(labels, seed, draw_shares), clients, self.min_examples, seed
        )

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.min_examples
