"""A *fingerprint* is a 64-bit hash of an example before scaling. It lets one run recognize the examples of another.

Run folders store fingerprints, so these functions must keep their results.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import rng

Hashes = npt.NDArray[np.uint64]
_KEY = rng.derive_rng_key(0, "data.fingerprint")
_BLOCK_VALUES = 1 << 17
_MIN_PACKED_BYTES = 256


@dataclass(frozen=True, eq=False)
class Fingerprints:
    """The fingerprints of a dataset.

    Attributes
    ----------
    rows : one for each row of `x`.
    test, validation : those of the test set, and of a validation set that has replaced it.
    training : those of the training rows, if the examples are windows of rows.
    """

    rows: Hashes
    test: Hashes
    validation: Hashes | None = None
    training: Hashes | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        # Hosts get None, because only the process that loads the data compares them.
        return type(None), ()


def fingerprint_arrays(x: npt.NDArray[Any], x_test: npt.NDArray[Any]) -> Fingerprints | None:
    """Return the fingerprints of the inputs, or None if these are not in memory or may be mere row numbers."""
    if not isinstance(x, np.ndarray) or (x.dtype == np.int64 and x.shape[1:] in ((), (1,))):
        return None
    return Fingerprints(hash_rows(x), hash_rows(x_test))


def hash_rows(x: npt.NDArray[Any]) -> Hashes:
    """Return a random linear combination of each row's 32-bit words, modulo 2^64.

    >>> len(set(hash_rows(np.array([[1, 2], [2, 1], [1, 2]]))))
    2
    """
    width = prod(x.shape[1:])
    is_packed = x.dtype == np.uint8 and width >= _MIN_PACKED_BYTES and width % 4 == 0
    weights = rng.draw_random_bits(_KEY, np.arange(width // 4 if is_packed else width)) | np.uint64(1)
    hashes = np.empty(len(x), np.uint64)
    step = 1 + _BLOCK_VALUES // max(1, width)
    for first in range(0, len(x), step):
        block = np.ascontiguousarray(x[first : first + step], np.uint8 if is_packed else np.float32)
        words = block.reshape(len(block), width).view(np.uint32)
        # Whole numbers as floats differ only in their high bits.
        hashes[first : first + step] = (words ^ (words >> 16)) @ weights
    return hashes


def combine(first: Hashes, second: Hashes) -> Hashes:
    """Return the hash of each ordered pair."""
    return rng.draw_random_bits(_KEY, first, second)
