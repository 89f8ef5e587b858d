"""Compress client updates with logarithmic quantization (`codec: log`)."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.codec import Codec, Row


@dataclass(frozen=True, kw_only=True)
class Log(Codec):
    """Logarithmic quantization: send the sign of each entry and the rounded logarithm of its magnitude.

    With 8 bits per entry, the magnitudes can range from 4e-4 to 2600. Magnitudes outside the range are clipped to it.
    Within the range, the relative error is at most 6.45 % with 8 bits, and 3.2 % with 9 bits.

    The option `bits` sets the scale s = 2^(bits - 5) and the highest level m = 2^(bits - 2) - 1. An entry x is sent as
    its sign and the level p = clip(round(s ln |x|), -m, m). The server decodes it as sign(x) exp(p / s), so the bound
    on the relative error is e^(1 / (2 s)) - 1. An entry of zero is sent exactly.

    Reference: Zelikman et al., "Just one byte", arXiv 2306.10015.

    >>> Log(bits=9).compress(np.array([1.0, 3.7, -3.7, 0.0]), np.random.default_rng(0)).round(5).tolist()
    [1.0, 3.71545, -3.71545, 0.0]
    """

    codec: Literal["log"] = "log"
    bits: Annotated[int, Ge(5), Le(16)] = 8
    """Bits per entry. Each additional bit halves the error."""

    def compute_log_levels(self, vector: Row) -> Row:
        """Return the integer level to which logarithmic quantization maps each entry of a vector.

        The level is the scaled and rounded logarithm of the entry's magnitude, so no entry may be 0.
        """
        max_level = 2 ** (self.bits - 2) - 1
        levels: Row = np.clip(
            np.rint(2.0 ** (self.bits - 5) * np.log(np.abs(vector, dtype=np.float64))), -max_level, max_level
        )
        return levels

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Return the vector with each magnitude rounded to the nearest level of the logarithmic scale."""
        quantized = np.zeros_like(vector)
        nonzero = vector != 0
        quantized[nonzero] = np.sign(vector[nonzero]) * np.exp(
            self.compute_log_levels(vector[nonzero]) / 2.0 ** (self.bits - 5)
        )
        return quantized

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after logarithmic quantization: `bits` per entry, rounded up."""
        return ceil(size * self.bits / 8)
