"""Compress client updates by keeping k random entries (`codec: randk`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core.codec import (
    INDEX_BYTES,
    VALUE_BYTES,
    Codec,
    Row,
    check_top_k_fits_vector,
    count_entries_after_sparsifying,
)


@dataclass(frozen=True, kw_only=True)
class RandK(Codec):
    """Random-k sparsification: keep k of the d entries at random, scale them by d/k, and set the others to zero.

    The entries are sampled without replacement. Each kept entry takes 8 bytes for its value and index. The result is
    unbiased, and its variance is d/k - 1 times the vector's squared norm (Stich, Cordonnier and Jaggi, NeurIPS 2018).

    If error feedback is turned on, the kept entries are not scaled. On average, the result then preserves the fraction
    k/d of the vector's squared norm.
    """

    codec: Literal["randk"] = "randk"
    unbiased: ClassVar[bool] = True
    k: Annotated[int, Ge(1)] | Annotated[float, Gt(0), Le(1)]
    """The number of entries to keep (an integer), or their fraction (a float), rounded to at least one entry."""

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Keep k random entries of the vector, and set the others to zero.

        The kept entries are multiplied by length / k, so that the result is unbiased.
        """
        size = len(vector)
        num_kept = count_entries_after_sparsifying(self.k, len(vector))
        if num_kept >= size:
            return vector
        indices = generator.choice(size, num_kept, replace=False, shuffle=False)  # the order does not matter
        sparse = np.zeros_like(vector)
        sparse[indices] = vector[indices] * vector.dtype.type(size / num_kept)
        return sparse

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after random-k sparsification.

        Each kept entry takes 8 bytes for its value and index. If all entries are kept, each takes 4 bytes.
        """
        num_kept = count_entries_after_sparsifying(self.k, size)
        return VALUE_BYTES * size if num_kept >= size else (VALUE_BYTES + INDEX_BYTES) * num_kept

    def is_lossless(self, size: int) -> bool:
        """Return whether random-k keeps all entries of the update, so that nothing is lost."""
        return count_entries_after_sparsifying(self.k, size) >= size

    def get_variance_bound(self, size: int) -> float:
        """Return the relative variance of the compression error when k of `size` entries are kept: size / k - 1."""
        return size / count_entries_after_sparsifying(self.k, size) - 1.0

    def find_length_problem(self, size: int) -> str | None:
        """Return an error message if random-k would keep more entries than the update has, and None otherwise."""
        return check_top_k_fits_vector(self.k, size)
