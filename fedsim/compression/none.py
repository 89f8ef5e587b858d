"""Send client updates without compression (`codec: none`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.codec import VALUE_BYTES, Codec, Row


@dataclass(frozen=True, kw_only=True)
class NoCompression(Codec):
    """The codec that sends client updates uncompressed, as float32 with 4 bytes per entry."""

    codec: Literal["none"] = "none"
    unbiased: ClassVar[bool] = True

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        """Return the client's update unchanged, because this codec does not compress."""
        return vector

    def count_bytes(self, size: int) -> int:
        """Return the size in bytes of an uncompressed update: 4 bytes per entry."""
        return VALUE_BYTES * size

    def is_lossless(self, size: int) -> bool:
        """Return True, because this codec is lossless."""
        return True

    def get_variance_bound(self, size: int) -> float:
        """Return the variance of the compression error, which is 0 without compression."""
        return 0.0

    def get_contraction_factor(self, size: int) -> float:
        """Return the fraction of a vector's squared norm that is preserved, which is 1 without compression."""
        return 1.0
