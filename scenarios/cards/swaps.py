"""The heterogeneity of FedStale's experiments (github.com/arodio/FedStale at 9584ad9, datasets.py)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import ScenarioError
from fedsim.core.rng import create_generator
from fedsim.data.partitions import IID
from fedsim.data.partitions.assignment import Ints
from fedsim.data.partitions.plugin import Relabeling


@dataclass(frozen=True, kw_only=True)
class PartialSwap(Relabeling):
    """An IID split in which clients with an even ID swap some of their 0s and 1s, and the others some 8s and 9s."""

    share: Annotated[float, Ge(0), Le(1)]
    """The authors' h: the fraction of a client's examples of each label that get the other one, rounded down."""

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        return IID.assign_clients(labels, clients, seed)

    def apply_label_changes(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        if labels.max() < 9:
            raise ScenarioError(
                f"data.partition: needs the labels 0 to 9, but the last is {labels.max()}; use label_swap"
            )
        swapped = labels.copy()
        for client in range(clients):
            generator = create_generator(seed, "partition.partial_swap", client)
            pair = (8, 9) if client % 2 else (0, 1)
            for old, new in (pair, pair[::-1]):
                rows = generator.permutation(np.flatnonzero((owners == client) & (labels == old)))
                swapped[rows[: int(self.share * len(rows))]] = new
        return swapped
