"""A seeded random projection that shortens long vectors and preserves their norms in expectation.

This is CountSketch (Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002): coordinate
j is added to bucket b(j) with sign s(j). The projection S is linear, costs O(d) per row, and E ||S x||^2 = ||x||^2.
"""

from __future__ import annotations

from copy import copy

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.core.contracts import Vector
from fedsim.core.rng import derive_rng_key, draw_random_bits

MAX_UNPROJECTED_SIZE = 8192
"""Vectors up to this length are not projected."""
NUM_BUCKETS = 2048
"""The length of a projected vector. The relative error of a squared norm is about sqrt(2 / length)."""


class RandomProjection:
    """Shortens long vectors, such as client updates, to 2048 entries with a seeded random projection.

    The projection preserves squared norms in expectation. Vectors with at most 8192 entries keep their length, and are
    only converted to float64. With `exact=True`, all vectors keep their length.
    """

    def __init__(self, seed: int, size: int, *, exact: bool = False) -> None:
        self._exact = exact or size <= MAX_UNPROJECTED_SIZE
        self.width = size if self._exact else NUM_BUCKETS
        if not self._exact:
            random_bits = draw_random_bits(derive_rng_key(seed, "sketch"), np.arange(size))
            # The lowest bits choose the bucket, and the highest bit the sign.
            self._bucket = (random_bits % np.uint64(NUM_BUCKETS)).astype(np.int64)
            self._sign = np.where(random_bits >> np.uint64(63), 1.0, -1.0)

    def to_device(self, device: TrainingDevice) -> RandomProjection:
        """Return a copy of this random projection whose arrays are on `device`, to avoid repeated transfers."""
        moved = copy(self)
        if not self._exact:
            moved._bucket = device.move_array_or_reuse_copy("sketch buckets", self._bucket)
            moved._sign = device.move_array_or_reuse_copy("sketch signs", self._sign)
        return moved

    def apply(self, rows: npt.NDArray[np.float32]) -> Vector:
        """Project each row of `rows` to a shorter vector, and return the results as a float64 NumPy array."""
        if self._exact:
            return np.asarray(rows).astype(np.float64)
        sketched = np.empty((len(rows), self.width))
        for index, row in enumerate(rows):
            sketched[index] = np.bincount(self._bucket, weights=self._sign * row, minlength=self.width)
        return sketched
