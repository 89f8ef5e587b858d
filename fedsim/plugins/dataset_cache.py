"""Load the items of a map-style dataset into memory once, and warn before that takes much memory.

fedsim reads a `Dataset` object to hash it, and later needs the same items as arrays. The first pass keeps them here.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import numpy.typing as npt

from fedsim.plugins.object_hash import hash_object_contents

log = logging.getLogger(__name__)

Array = npt.NDArray[Any]
LARGE_BYTES = 10**9
"""fedsim warns before it loads more than this from datasets that could be read lazily."""

_total_bytes: ContextVar[list[int] | None] = ContextVar("planned", default=None)
_cache: WeakKeyDictionary[Any, tuple[str, CachedExamples]] = WeakKeyDictionary()
"""The items of each dataset, with a hash of the dataset's state when they were read."""


@dataclass
class CachedExamples:
    """An in-memory copy of the `count` examples (x, y) of a user's dataset, so that it is read only once.

    All features are stored in one preallocated array.
    """

    count: int
    x: Array = field(default_factory=lambda: np.zeros(0))
    y: list[Array] = field(default_factory=list)

    def append(self, x: Array, y: Array) -> None:
        """Cache the next (features, target) item of the dataset. All items must have features of the same shape."""
        if not self.y:
            warn_if_loaded_data_is_large(self.count * (x.nbytes + y.nbytes))
            self.x = np.zeros((self.count, *x.shape), x.dtype)
        elif x.dtype != self.x.dtype:
            self.x = self.x.astype(np.result_type(self.x.dtype, x.dtype), copy=False)
        self.x[len(self.y)] = x
        self.y.append(y.copy())  # A view could keep the whole item alive.


def cache_dataset_examples(dataset: Any, pairs: CachedExamples) -> None:
    """Cache a dataset's examples in memory, until `drop_cached_examples` is called or the dataset is deleted."""
    with suppress(TypeError):  # The dataset cannot be a weak key.
        _cache[dataset] = hash_object_contents(dataset), pairs


def get_cached_examples(dataset: Any) -> CachedExamples | None:
    """Return the in-memory copy of a dataset's examples, or None if there is none or the dataset has changed."""
    with suppress(TypeError, KeyError):
        state, pairs = _cache[dataset]
        if state and state == hash_object_contents(dataset):
            return pairs
    return None


def drop_cached_examples(dataset: Any) -> None:
    """Remove a dataset's items from the in-memory cache."""
    with suppress(TypeError):
        _cache.pop(dataset, None)


@contextmanager
def tracking_dataset_memory_use() -> Iterator[None]:
    """Make the large-memory warning consider the total size of all datasets that are loaded inside this block."""
    token = _total_bytes.set([0])
    try:
        yield
    finally:
        _total_bytes.reset(token)


def warn_if_loaded_data_is_large(size: int) -> None:
    """Record that `size` bytes of data are about to be loaded into memory, and warn if the total exceeds 1 GB."""
    total = _total_bytes.get() or [0]
    before = total[0]
    total[0] = total[0] + size
    if before <= LARGE_BYTES < total[0]:
        log.warning(
            "data.dataset: loading at least %.1f GB into memory; set `data.lazy: true` to read it batch by batch",
            total[0] / 1e9,
        )
