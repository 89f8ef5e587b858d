"""The partition `label_swap`, which simulates concept shift by swapping two labels at some clients."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import ScenarioError
from fedsim.core.rng import create_generator
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import NO_CLIENT, Ints, select_clients
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.data.partitions.division import Division, Pool


@dataclass(frozen=True, kw_only=True)
class LabelSwap(PooledDataPartition):
    """Simulates concept shift by swapping two labels at a fraction of the clients.

    The examples are first divided among the clients by another partition, which the option `of` names.

    The same images then have different labels at different clients. The labels are also swapped in these clients'
    local test sets (`test_per_client`), but not in the global test set. Of N clients, round(share * N) swap labels.
    """

    kind: Literal["label_swap"] = "label_swap"
    share: Annotated[float, Ge(0), Le(1)]
    """The fraction of the clients at which two labels are swapped."""
    labels: tuple[Annotated[int, Ge(0)], Annotated[int, Ge(0)]] | None = None
    """The two labels to swap, counted from 0. If null, each affected client draws its own pair."""
    who: Literal["drawn", "first", "last"] = "drawn"
    """Which clients swap labels: random ones (`drawn`), or those with the lowest or highest ids. The last two choices
    can correlate the swap with participation."""
    of: AnyPoolPartition = IID
    """The partition that divides the examples among the clients."""

    needs_class_labels = True

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Divide the examples, and swap labels."""
        # A subclass may override the two methods below.
        if type(self) is not LabelSwap:
            return super().divide(pool, clients, seed)
        division = self.of.divide(pool, clients, seed)
        owners = division.owners
        noisy = division.noisy_labels
        if noisy is None:
            return replace(division, labels=self._swap(division.labels, owners, clients, seed))
        labels, noisy = self._swap(np.stack([division.labels, noisy]), owners, clients, seed)
        return replace(division, labels=labels, noisy_labels=noisy)

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        return self.of.assign_clients(labels, clients, seed)

    def apply_label_changes(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels of all examples, with two labels swapped at the selected clients.

        Raises
        ------
        ScenarioError : one of `labels` does not exist, or the data has only one label.
        """
        return self._swap(self.of.apply_label_changes(labels, owners, clients, seed), owners, clients, seed)

    def _swap(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        classes = int(labels.max()) + 1
        if classes < 2:
            raise ScenarioError("data.partition.kind: label_swap needs two labels to swap, but the data has only one")
        if self.labels is not None and max(self.labels) >= classes:
            text = f"label {max(self.labels)} does not exist; choose labels from 0 to {classes - 1}"
            raise ScenarioError(f"data.partition.labels: {text}")
        label_maps = np.tile(np.arange(classes), (clients + 1, 1))  # The last row is for examples without a client.
        for client in self.select_swapping_clients(clients, seed).tolist():
            first, second = self.labels or self._draw_label_pair(client, classes, seed)
            label_maps[client, [first, second]] = second, first
        return label_maps[np.where(owners == NO_CLIENT, clients, owners), labels]

    def select_swapping_clients(self, clients: int, seed: int) -> Ints:
        """Return the clients at which two labels are swapped, in ascending order.

        >>> LabelSwap(share=0.5, who="last").select_swapping_clients(5, seed=1).tolist()
        [3, 4]
        """
        return select_clients(clients, self.share, self.who, create_generator(seed, "partition.label_swap"))

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.of.required_examples_per_client

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the two labels to swap are the same."""
        if self.labels is not None and self.labels[0] == self.labels[1]:
            yield "labels", f"give two different labels, got {self.labels[0]} twice"

    def _draw_label_pair(self, client: int, classes: int, seed: int) -> tuple[int, int]:
        """Draw uniformly at random the two different class labels that are swapped in one client's data."""
        first, second = create_generator(seed, "partition.label_swap.pair", client).permutation(classes)[:2].tolist()
        return first, second
