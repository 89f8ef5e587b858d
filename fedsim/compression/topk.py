"""The codec `topk`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core.codec import INDEX_BYTES, VALUE_BYTES, Codec, Row, check_k_fits_length, count_kept_entries


@dataclass(frozen=True, kw_only=True)
class TopK(Codec):
    """Top-k sparsification: keep the k entries with the largest magnitude. The rest become 0.

    Ties go to the lower index. The contraction is k/d (Stich, Cordonnier and Jaggi, "Sparsified SGD with memory",
    NeurIPS 2018, lemma A.1). Each kept entry takes 8 bytes for its value and index.

    >>> TopK(k=2).code(np.array([1.0, -3.0, 3.0, 3.0]), np.random.default_rng(0)).tolist()
    [0.0, -3.0, 3.0, 0.0]
    """

    codec: Literal["topk"] = "topk"
    k: Annotated[int, Ge(1)] | Annotated[float, Gt(0), Le(1)]
    """The number of entries to keep (an integer), or their fraction (a float), which keeps max(1, floor(k d + 1/2))."""

    def code(self, vector: Row, chance: np.random.Generator) -> Row:
        """Return the k largest entries, and zeros elsewhere."""
        kept = count_kept_entries(self.k, len(vector))
        if kept >= len(vector):
            return vector
        sizes = np.abs(vector)
        least = np.partition(sizes, len(vector) - kept)[len(vector) - kept]
        above = sizes > least
        equal = np.flatnonzero(sizes == least)[: kept - int(above.sum())]  # ties fill the remaining places
        above[equal] = True
        return np.where(above, vector, vector.dtype.type(0))

    def nbytes(self, size: int) -> int:
        """Return 8 bytes per kept entry. If all are kept, no indices are needed, and an entry takes 4 bytes."""
        kept = count_kept_entries(self.k, size)
        return VALUE_BYTES * size if kept >= size else (VALUE_BYTES + INDEX_BYTES) * kept

    def whole(self, size: int) -> bool:
        """Return whether all entries are kept, so that compression is lossless."""
        return count_kept_entries(self.k, size) >= size

    def contraction(self, size: int) -> float:
        """Return the contraction factor k/d, for k of d entries kept."""
        return count_kept_entries(self.k, size) / size

    def fits(self, size: int) -> str | None:
        """Return an error message if k exceeds the vector's size, else None."""
        return check_k_fits_length(self.k, size)
