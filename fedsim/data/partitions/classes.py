"""The partition `classes`, which gives each client a fixed number of classes."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core import ScenarioError
from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import (
    NO_CLIENT,
    Ints,
    check_enough_examples,
    sort_examples_by_label,
    split_clients_into_blocks,
)
from fedsim.data.partitions.config import PooledDataPartition

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Classes(PooledDataPartition):
    """Label skew: of C classes, client i has the class i mod C and others at random, `per_client` in all.

    Each class is divided equally among the clients that hold it. A class without a holder is left out, with a warning.
    This is `#C = k` in Li et al., "Federated learning on non-IID data silos", ICDE 2022.
    """

    kind: Literal["classes"] = "classes"
    per_client: Annotated[int, Ge(1)] = 2
    """The number of classes of each client."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the client of each example, or -1 if no client holds its class."""
        check_enough_examples(len(labels), clients, self.per_client)
        classes, counts = np.unique(labels, return_counts=True)
        held = self._draw_classes(clients, len(classes), seed).reshape(-1)
        holder_counts = np.bincount(held, minlength=len(classes))
        holders_by_class = np.split(np.argsort(held, kind="stable") // self.per_client, np.cumsum(holder_counts)[:-1])
        owners = np.full(len(labels), NO_CLIENT, np.int64)
        by_class = np.split(sort_examples_by_label(labels, seed), np.cumsum(counts)[:-1])
        for label, examples, holders in zip(classes, by_class, holders_by_class, strict=True):
            if len(holders) > len(examples):
                raise ScenarioError(
                    f"data.partition.per_client: {len(holders)} clients hold class {label}, which has only "
                    f"{len(examples)} training examples; use fewer clients, or fewer classes per client"
                )
            if len(holders):
                owners[examples] = holders[np.arange(len(examples)) % len(holders)]
        if unused := classes[holder_counts == 0].tolist():
            text = "data.partition.per_client: no client trains on %d of the classes, such as %d; use more clients"
            log.warning(text, len(unused), unused[0])
        return owners

    @property
    def required_examples_per_client(self) -> int:
        """One example of each class."""
        return self.per_client

    def _draw_classes(self, clients: int, classes: int, seed: int) -> Ints:
        """Return each client's classes, as (clients, per_client)."""
        if self.per_client > classes:
            text = f"must be at most the number of classes, {classes}, got {self.per_client}"
            raise ScenarioError(f"data.partition.per_client: {text}")
        generator = create_generator(seed, "partition.classes")
        held = np.empty((clients, self.per_client), np.int64)
        for ids in split_clients_into_blocks(clients, classes):
            priorities = generator.random((len(ids), classes))
            priorities[ids - ids[0], ids % classes] = -1
            held[ids] = np.argsort(priorities, axis=1)[:, : self.per_client]
        return held
