"""Compress client updates by rounding them to half precision (`codec: float16`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedsim.core.codec import Codec, Row

FLOAT16_MAX = 65504.0


@dataclass(frozen=True, kw_only=True)
class Float16(Codec):
    """Round each entry to the nearest half-precision number (IEEE 754 binary16), 2 bytes per entry.

    Magnitudes above 65504 are clipped. The relative error is at most 2^-11 for magnitudes from 6.2e-5 to 65504. Below
    that range, the absolute error is at most 2^-25.
    """

    codec: Literal["float16"] = "float16"

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Return the vector rounded to float16, in its original dtype."""
        return np.clip(vector, -FLOAT16_MAX, FLOAT16_MAX).astype(np.float16).astype(vector.dtype)

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an update after float16 compression: 2 bytes per entry."""
        return 2 * size
