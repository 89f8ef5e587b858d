"""Compress client updates with QSGD's unbiased stochastic quantization (`codec: qsgd`)."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, log2, sqrt
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.codec import VALUE_BYTES, Codec, Row


@dataclass(frozen=True, kw_only=True)
class Qsgd(Codec):
    """QSGD: unbiased stochastic quantization of each entry to a multiple of the vector's norm divided by `levels`.

    Let x be a vector of length d with the norm |x|, and let s = `levels`. The entry x_j is rounded to the level
    l = floor(s |x_j| / |x| + u), where u is a uniform random number in [0, 1). The server decodes the entry as
    |x| sign(x_j) l/s. The variance of the error is at most min(d/s^2, sqrt(d)/s) times |x|^2.

    The norm takes 4 bytes, and each entry takes ceil(log2(2 s + 1)) bits. The paper saves further bits with a
    variable-length encoding, which fedsim does not simulate.

    Reference: Alistarh et al., "QSGD", NeurIPS 2017, section 3.1 and lemma 3.1.
    """

    codec: Literal["qsgd"] = "qsgd"
    unbiased: ClassVar[bool] = True
    levels: Annotated[int, Ge(1), Le(2**20)] = 7
    """The number of positive levels s. 1 level takes 2 bits per entry, 7 take 4 bits, and 127 take 8 bits."""

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Round each entry at random to one of the two nearest quantization levels, so that the result is unbiased."""
        as_float64 = vector.astype(np.float64)
        norm = vector.dtype.type(sqrt(float((as_float64 * as_float64).sum())))
        noise = generator.random(len(vector))
        if norm == 0:
            return np.zeros_like(vector)
        level = np.floor(self.levels * (np.abs(as_float64) / float(norm)) + noise)
        level = np.minimum(level, self.levels)  # an entry can exceed the rounded norm
        quantized: Row = (np.sign(vector) * (level * (float(norm) / self.levels))).astype(vector.dtype)
        return quantized

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after QSGD quantization.

        The norm takes 4 bytes, and each entry takes ceil(log2(2 * levels + 1)) bits.
        """
        return VALUE_BYTES + ceil(size * ceil(log2(2 * self.levels + 1)) / 8)

    def get_variance_bound(self, size: int) -> float:
        """Return a bound on the relative variance of QSGD's error: min(size/levels^2, sqrt(size)/levels)."""
        return min(size / self.levels**2, sqrt(size) / self.levels)
