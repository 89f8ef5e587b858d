"""Compress client updates by keeping the k entries with the largest magnitude (`codec: topk`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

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
class TopK(Codec):
    """Top-k sparsification: keep the k entries with the largest magnitude. The rest become 0.

    Ties go to the lower index. For a vector of length d, at least the fraction k/d of the squared norm is preserved
    (Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", NeurIPS 2018, lemma A.1). Each kept entry takes 8 bytes
    for its value and index.

    >>> TopK(k=2).compress(np.array([1.0, -3.0, 3.0, 3.0]), np.random.default_rng(0)).tolist()
    [0.0, -3.0, 3.0, 0.0]
    """

    codec: Literal["topk"] = "topk"
    k: Annotated[int, Ge(1)] | Annotated[float, Gt(0), Le(1)]
    """The number of entries to keep (an integer), or their fraction (a float), rounded to at least one entry."""

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Keep the k entries of the vector that have the largest magnitude, and set the others to zero."""
        num_kept = count_entries_after_sparsifying(self.k, len(vector))
        if num_kept >= len(vector):
            return vector
        magnitudes = np.abs(vector)
        threshold = np.partition(magnitudes, len(vector) - num_kept)[len(vector) - num_kept]
        above = magnitudes > threshold
        equal = np.flatnonzero(magnitudes == threshold)[: num_kept - int(above.sum())]  # ties fill the remaining places
        above[equal] = True
        return np.where(above, vector, vector.dtype.type(0))

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after top-k sparsification.

        Each kept entry takes 8 bytes for its value and index. If all entries are kept, each takes 4 bytes.
        """
        num_kept = count_entries_after_sparsifying(self.k, size)
        return VALUE_BYTES * size if num_kept >= size else (VALUE_BYTES + INDEX_BYTES) * num_kept

    def is_lossless(self, size: int) -> bool:
        """Return whether top-k keeps all entries of the update, so that nothing is lost."""
        return count_entries_after_sparsifying(self.k, size) >= size

    def get_contraction_factor(self, size: int) -> float:
        """Return the fraction of a vector's squared norm that top-k preserves in the worst case: k / size."""
        return count_entries_after_sparsifying(self.k, size) / size

    def find_length_problem(self, size: int) -> str | None:
        """Return an error message if top-k would keep more entries than the update has, and None otherwise."""
        return check_top_k_fits_vector(self.k, size)
