"""The codec `log`."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.codec import Codec, Row


@dataclass(frozen=True, kw_only=True)
class Log(Codec):
    """A sign and the rounded logarithm of each entry: one byte for a number of any size from 4e-4 to 2600.

    Zelikman et al., "Just one byte", arXiv 2306.10015. With s = 2^(bits - 5) and m = 2^(bits - 2) - 1 an entry x is
    sent as its sign and p = round(s ln |x|), held between -m and m, and read as sign(x) exp(p / s); 0 has the one code
    that is left. The error is at most e^(1 / (2 s)) - 1 of an entry's size, 6.45 % in 8 bits and 3.2 % in 9; beyond the
    range entries are read as its ends.

    >>> Log(bits=9).code(np.array([1.0, 3.7, -3.7, 0.0]), np.random.default_rng(0)).round(5).tolist()
    [1.0, 3.71545, -3.71545, 0.0]
    """

    codec: Literal["log"] = "log"
    bits: Annotated[int, Ge(5), Le(16)] = 8
    """Bits an entry; one more halves the error."""

    def places(self, vector: Row) -> Row:
        """Return p (d,) of entries that are not 0."""
        most = 2 ** (self.bits - 2) - 1
        found: Row = np.clip(np.rint(2.0 ** (self.bits - 5) * np.log(np.abs(vector, dtype=np.float64))), -most, most)
        return found

    def code(self, vector: Row, chance: np.random.Generator) -> Row:
        """Return signs times exp(p / s)."""
        found, some = np.zeros_like(vector), vector != 0
        found[some] = np.sign(vector[some]) * np.exp(self.places(vector[some]) / 2.0 ** (self.bits - 5))
        return found

    def nbytes(self, size: int) -> int:
        """Return the bytes of all bits."""
        return ceil(size * self.bits / 8)
