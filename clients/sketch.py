"""A seeded random projection that shortens long vectors and preserves their norms in expectation.

This is CountSketch (Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002): coordinate
j is added to bucket b(j) with sign s(j). The projection S is linear, costs O(d) per row, and E ||S x||^2 = ||x||^2.
"""

from __future__ import annotations

from copy import copy

import numpy as np
import numpy.typing as npt

from fedsim.clients.device import ArrayDevice
from fedsim.core.contracts import Vector
from fedsim.core.rng import bits, digest

EXACT = 8192
"""Vectors up to this length are not projected."""
WIDTH = 2048
"""The number of buckets for longer vectors; the relative error of a squared norm is about sqrt(2 / WIDTH)."""


class RandomProjection:
    """Projects rows (k, d) to (k, width). For d <= EXACT, or with `exact`, it only converts them to float64."""

    def __init__(self, seed: int, size: int, *, exact: bool = False) -> None:
        self._exact = exact or size <= EXACT
        self.width = size if self._exact else WIDTH
        if not self._exact:
            drawn = bits(digest(seed, "sketch"), np.arange(size))
            # The lowest bits choose the bucket, and the highest bit the sign.
            self._bucket = (drawn % np.uint64(WIDTH)).astype(np.int64)
            self._sign = np.where(drawn >> np.uint64(63), 1.0, -1.0)

    def to_device(self, device: ArrayDevice) -> RandomProjection:
        """Return the same projection with its tables on a device, so that they are not uploaded for each row."""
        moved = copy(self)
        if not self._exact:
            moved._bucket = device.put_cached("sketch buckets", self._bucket)
            moved._sign = device.put_cached("sketch signs", self._sign)
        return moved

    def apply(self, rows: npt.NDArray[np.float32]) -> Vector:
        """Return the projected rows as a float64 NumPy array."""
        if self._exact:
            return np.asarray(rows).astype(np.float64)
        sketched = np.empty((len(rows), self.width))
        for place, row in enumerate(rows):
            sketched[place] = np.bincount(self._bucket, weights=self._sign * row, minlength=self.width)
        return sketched
