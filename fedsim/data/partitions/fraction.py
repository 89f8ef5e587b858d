"""Use only a random fraction of the training examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core.rng import stream
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import NOBODY, Ints
from fedsim.data.partitions.config import Dealing


@dataclass(frozen=True, kw_only=True)
class Fraction(Dealing):
    """Divides round(share * n) random training examples with another partition. The other examples are not used.

    The test set is not reduced. For example, FedStale's experiments use a fifth of MNIST: `{kind: fraction, share: 0.2,
    of: {kind: label_swap, share: 0.5}}`.
    """

    kind: Literal["fraction"] = "fraction"
    share: Annotated[float, Gt(0), Le(1)]
    """The fraction of the training examples to use."""
    of: AnyPoolPartition = IID
    """The partition that divides them among the clients."""

    def owners(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the client of each example, shape (n,); NOBODY for those that are left out."""
        used = self._draw_used_examples(len(labels), seed)
        owners = np.full(len(labels), NOBODY, np.int64)
        owners[used] = self.of.owners(labels[used], clients, seed)
        return owners

    def relabelled(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels (n,) that the clients train on."""
        used = self._draw_used_examples(len(labels), seed)
        kept = labels[used]
        seen = self.of.relabelled(kept, owners[used], clients, seed)
        if seen is kept:  # No label changed, so the array need not be copied.
            return labels
        labels = labels.copy()
        labels[used] = seen
        return labels

    @property
    def by_label(self) -> bool:
        """Whether the inner partition uses the labels."""
        return self.of.by_label

    @property
    def least(self) -> int:
        """The minimum number of examples per client."""
        return self.of.least

    def _draw_used_examples(self, count: int, seed: int) -> Ints:
        return np.sort(stream(seed, "partition.fraction").permutation(count)[: round(self.share * count)])
