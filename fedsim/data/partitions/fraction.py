"""The partition `fraction`, which uses only a random fraction of the training examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core.rng import create_generator
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import NO_CLIENT, Ints
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.data.partitions.division import Division, Pool, merge_divisions


@dataclass(frozen=True, kw_only=True)
class Fraction(PooledDataPartition):
    """Uses a random fraction of the training examples, and divides them among the clients with another partition.

    Of n examples, round(share * n) are used. The test set is not reduced. For example, this swaps labels in a
    fifth of the data: `{kind: fraction, share: 0.2, of: {kind: label_swap, share: 0.5}}`.
    """

    kind: Literal["fraction"] = "fraction"
    share: Annotated[float, Gt(0), Le(1)]
    """The fraction of the training examples to use."""
    of: AnyPoolPartition = IID
    """The partition that divides the selected examples among the clients."""

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Divide a random part of the pool."""
        # A subclass may override the two methods below.
        if type(self) is not Fraction:
            return super().divide(pool, clients, seed)
        used = self._draw_used_examples(len(pool.labels), seed)
        return merge_divisions(pool, [(used, self.of.divide(pool.select(used), clients, seed))])

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example, or -1 for an example that is left out."""
        used = self._draw_used_examples(len(labels), seed)
        owners = np.full(len(labels), NO_CLIENT, np.int64)
        owners[used] = self.of.assign_clients(labels[used], clients, seed)
        return owners

    def apply_label_changes(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels that the clients train on, after any label swaps that simulate concept shift."""
        used = self._draw_used_examples(len(labels), seed)
        original = labels[used]
        # Any swaps come from the nested partition `of`.
        changed = self.of.apply_label_changes(original, owners[used], clients, seed)
        if changed is original:  # No label changed, so the array need not be copied.
            return labels
        labels = labels.copy()
        labels[used] = changed
        return labels

    @property
    def needs_class_labels(self) -> bool:
        """Whether class labels are needed to divide the examples among the clients, as in a Dirichlet partition."""
        # This class only samples a fraction of the examples. The nested partition `of` divides them.
        return self.of.needs_class_labels

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of training examples that this partition must give each client."""
        return self.of.required_examples_per_client

    def _draw_used_examples(self, count: int, seed: int) -> Ints:
        return np.sort(create_generator(seed, "partition.fraction").permutation(count)[: round(self.share * count)])
