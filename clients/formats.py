"""Number formats of stored client updates: float32, bfloat16 (half the space) and int8 (a quarter).

int8 stores a row x as integers q in -127..127 and one float32 scale s = max |x| / 127. Rounding is stochastic,
q = floor(x/s + u) with u uniform on [0, 1), so that s q equals x in expectation (Alistarh et al., "QSGD", NeurIPS 2017,
section 3.1, with the largest entry in place of the norm). u is keyed by (seed, name, round, client, coordinate), so the
result does not depend on the host or on how often a row is encoded.

The functions use signed integers only, because they also run on a GPU (see `fedsim.clients.device`).
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core import rng

Rows = npt.NDArray[np.float32]
Stored = npt.NDArray[Any]
Ids = npt.NDArray[np.int64]
MemoryType = Literal["float32", "bfloat16", "int8"]

KINDS: dict[MemoryType, str] = {"float32": "<f4", "bfloat16": "<u2", "int8": "|u1"}
"""The dtype of each format in checkpoints."""
SCALE_BYTES = 4


def to_bfloat16(values: Rows) -> npt.NDArray[np.int16]:
    """Round float32 to bfloat16 (to nearest, ties to even) and return its 16 bits.

    >>> from_bfloat16(to_bfloat16(np.array([1.0, 1.00390625, -3.14159], np.float32))).tolist()
    [1.0, 1.0, -3.140625]
    """
    raw = values.view(np.int32)
    # Add just under half of the last bit that is kept, or exactly half if that bit is set: ties then go to even.
    return ((raw + 0x7FFF + ((raw >> 16) & 1)) >> 16).astype(np.int16)


def from_bfloat16(stored: npt.NDArray[np.int16]) -> Rows:
    """Convert bfloat16 bits to float32, exactly."""
    return (stored.astype(np.int32) << 16).view(np.float32)


def to_int8(values: Rows, key: int, clients: Ids) -> npt.NDArray[np.uint8]:
    """Quantize rows (C, d) to int8. Each result row has 4 bytes for its scale, followed by d entries.

    The rounding is stochastic, and is seeded by `key` and the ids `clients` (C,).

    >>> from_int8(to_int8(np.array([[0.0, 127.0, -5.0]], np.float32), 7, np.array([3]))).tolist()
    [[0.0, 127.0, -5.0]]
    """
    scales = (np.max(np.abs(values), axis=1, initial=0.0) / np.float32(127))[:, None]
    drawn = rng.uniform_rows(key, clients, np.arange(values.shape[1], like=values))
    ratios = np.where(scales > 0, values / np.where(scales > 0, scales, 1.0), 0.0)
    # Rounding can raise the largest entry to 128, which would wrap around.
    whole = np.minimum(np.maximum(np.floor(ratios + drawn), -127), 127).astype(np.int8)
    return np.concatenate([scales.view(np.uint8), whole.view(np.uint8)], axis=1)


def from_int8(stored: npt.NDArray[np.uint8]) -> Rows:
    """Convert stored rows (C, 4 + d) to float32 (C, d)."""
    scales = stored[:, :SCALE_BYTES].reshape(-1).copy().view(np.float32)  # The copy is aligned for float32.
    return stored[:, SCALE_BYTES:].view(np.int8) * scales[:, None]


class StorageFormat:
    """Encodes and decodes rows of `size` numbers. `kind` is the dtype in memory, `saved_kind` the dtype in files."""

    def __init__(self, dtype: MemoryType, size: int, seed: int, name: str) -> None:
        self.dtype = dtype
        self.saved_kind = np.dtype(KINDS[dtype])
        self.kind: np.dtype[Any] = np.dtype(np.int16) if dtype == "bfloat16" else self.saved_kind
        self.width = size + (SCALE_BYTES if dtype == "int8" else 0)
        self._seed, self._purpose = seed, f"memory {name}"

    @property
    def row_bytes(self) -> int:
        """The bytes of one stored row."""
        return self.width * self.kind.itemsize

    def encode(self, rows: Rows, clients: Ids, round: int) -> Stored:
        """Convert float32 rows (C, d) to stored rows (C, width)."""
        if self.dtype == "float32":
            return rows
        if self.dtype == "bfloat16":
            return to_bfloat16(rows)
        return to_int8(rows, rng.digest(self._seed, self._purpose, round), clients)

    def decode(self, stored: Stored) -> Rows:
        """Convert stored rows (C, width) to float32 rows (C, d)."""
        if self.dtype == "float32":
            return stored
        return from_bfloat16(stored) if self.dtype == "bfloat16" else from_int8(stored)

    def round_trip(self, rows: Rows, clients: Ids, round: int) -> Rows:
        """Return rows (C, d) as they will be read back after storing."""
        return self.decode(self.encode(rows, clients, round))


def row_bytes(size: int, dtype: MemoryType) -> int:
    """Return the bytes of one client's stored vector of `size` parameters."""
    return StorageFormat(dtype, size, 0, "").row_bytes
