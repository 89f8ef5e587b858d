"""Number formats for storing client updates: float32, bfloat16 (half the space) and int8 (a quarter).

int8 stores a vector x as integers q in -127..127 and one float32 scale s = max |x| / 127. Rounding is stochastic,
q = floor(x/s + u) with u uniform on [0, 1), so that s q equals x in expectation (Alistarh et al., "QSGD", NeurIPS 2017,
section 3.1, with the largest entry in place of the norm). u depends only on the seed, the vector's name, the round, the
client and the coordinate. The result is therefore the same in every process, however often a vector is encoded.

The functions use signed integers only, because they also run on GPU arrays.
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core import rng

Rows = npt.NDArray[np.float32]
EncodedRows = npt.NDArray[Any]
Ids = npt.NDArray[np.int64]
MemoryType = Literal["float32", "bfloat16", "int8"]

CHECKPOINT_DTYPES: dict[MemoryType, str] = {"float32": "<f4", "bfloat16": "<u2", "int8": "|u1"}
"""The NumPy dtype with which each storage format is written to checkpoints."""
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
    """Quantize one float32 vector per client to int8. Each result row has a 4-byte scale, followed by the entries.

    The rounding is stochastic, and is seeded by `key` and the client IDs.

    >>> from_int8(to_int8(np.array([[0.0, 127.0, -5.0]], np.float32), 7, np.array([3]))).tolist()
    [[0.0, 127.0, -5.0]]
    """
    scales = (np.max(np.abs(values), axis=1, initial=0.0) / np.float32(127))[:, None]
    noise = rng.draw_uniform_matrix(key, clients, np.arange(values.shape[1], like=values))
    ratios = np.where(scales > 0, values / np.where(scales > 0, scales, 1.0), 0.0)
    # Rounding can raise the largest entry to 128, which would wrap around.
    quantized = np.minimum(np.maximum(np.floor(ratios + noise), -127), 127).astype(np.int8)
    return np.concatenate([scales.view(np.uint8), quantized.view(np.uint8)], axis=1)


def from_int8(stored: npt.NDArray[np.uint8]) -> Rows:
    """Convert int8-quantized rows, each of which starts with a 4-byte scale, back to float32 vectors."""
    scales = stored[:, :SCALE_BYTES].reshape(-1).copy().view(np.float32)  # The copy is aligned for float32.
    return stored[:, SCALE_BYTES:].view(np.int8) * scales[:, None]


class ClientVectorStorageFormat:
    """Converts clients' float32 vectors of length `size` to and from the format in which they are stored.

    The format `dtype` is float32, bfloat16 or int8. `seed` and `name` seed the stochastic rounding of int8.
    """

    def __init__(self, dtype: MemoryType, size: int, seed: int, name: str) -> None:
        self.dtype = dtype
        self.file_dtype = np.dtype(CHECKPOINT_DTYPES[dtype])
        self.memory_dtype: np.dtype[Any] = np.dtype(np.int16) if dtype == "bfloat16" else self.file_dtype
        self.width = size + (SCALE_BYTES if dtype == "int8" else 0)
        self._seed = seed
        self._purpose = f"memory {name}"

    @property
    def bytes_per_stored_vector(self) -> int:
        """The number of bytes needed to store one client's vector."""
        return self.width * self.memory_dtype.itemsize

    def encode(self, rows: Rows, clients: Ids, round: int) -> EncodedRows:
        """Convert float32 vectors, one row per client, to the storage format."""
        if self.dtype == "float32":
            return rows
        if self.dtype == "bfloat16":
            return to_bfloat16(rows)
        return to_int8(rows, rng.derive_rng_key(self._seed, self._purpose, round), clients)

    def decode(self, stored: EncodedRows) -> Rows:
        """Convert stored vectors, one row per client, back to float32."""
        if self.dtype == "float32":
            return stored
        return from_bfloat16(stored) if self.dtype == "bfloat16" else from_int8(stored)

    def select_columns(self, stored: EncodedRows, start: int, stop: int) -> EncodedRows:
        """Return what `decode` needs of one stored vector for its entries from `start` to `stop`."""
        if self.dtype != "int8":
            return stored[start:stop]
        return np.concatenate([stored[:SCALE_BYTES], stored[SCALE_BYTES + start : SCALE_BYTES + stop]])

    def encode_and_decode(self, rows: Rows, clients: Ids, round: int) -> Rows:
        """Return clients' float32 vectors as they would be after being stored, for example as int8, and read back."""
        return self.decode(self.encode(rows, clients, round))


def count_row_bytes(size: int, dtype: MemoryType) -> int:
    """Return the bytes of one client's stored vector of `size` parameters."""
    return ClientVectorStorageFormat(dtype, size, 0, "").bytes_per_stored_vector
