"""Compress client updates to one sign bit per entry and a common scale (`codec: sign`)."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Literal

import numpy as np

from fedsim.core.codec import VALUE_BYTES, Codec, Row


@dataclass(frozen=True, kw_only=True)
class Sign(Codec):
    """Scaled sign compression: replace each entry with its sign times the mean absolute value of all entries.

    For a vector x of length d, the result is |x|_1/d sign(x), with sign(0) = 1.

    Karimireddy et al., "Error feedback fixes SignSGD", ICML 2019. The contraction factor, the fraction of the squared
    norm that is preserved, is at least 1/d. A vector takes one bit per entry plus 4 bytes for the scale.

    >>> Sign().compress(np.array([1.0, -3.0, 0.5, -1.5]), np.random.default_rng(0)).tolist()
    [1.5, -1.5, 1.5, -1.5]
    """

    codec: Literal["sign"] = "sign"

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Replace each entry of the vector with its sign times the mean absolute value of all entries."""
        scale = vector.dtype.type(np.abs(vector).sum(dtype=np.float64) / max(1, len(vector)))
        compressed: Row = np.where(vector < 0, -scale, scale)
        return compressed

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after sign compression: one bit per entry, plus a 4-byte scale."""
        return VALUE_BYTES + ceil(size / 8)

    def get_contraction_factor(self, size: int) -> float:
        """Return the fraction of a vector's squared norm that sign compression always preserves: 1 / size."""
        return 1.0 / size
