"""Reuse long vectors. `malloc` returns them to the system or fragments them, and fresh pages cost more than a sum."""

from __future__ import annotations

from sys import getrefcount
from typing import Any

import numpy as np
import numpy.typing as npt

MIN_POOLED_SIZE = 1 << 20


def _count_references(vectors: list[npt.NDArray[Any]]) -> list[int]:
    return [getrefcount(vector) for vector in vectors]


(_UNUSED,) = _count_references([np.empty(0)])


class VectorPool:
    """Hands a vector out again once no array or view refers to it. A pool serves one thread, and its copy is empty."""

    def __init__(self) -> None:
        self._vectors: list[npt.NDArray[Any]] = []

    def __reduce__(self) -> tuple[type[VectorPool], tuple[()]]:
        return VectorPool, ()

    def take(self, size: int, dtype: npt.DTypeLike = np.float64) -> npt.NDArray[Any]:
        """Return an uninitialized vector, as `np.empty` does."""
        if size < MIN_POOLED_SIZE:
            return np.empty(size, dtype)
        for references, vector in zip(_count_references(self._vectors), self._vectors, strict=True):
            if references == _UNUSED and vector.shape == (size,) and vector.dtype == dtype:
                vector.setflags(write=True)
                return vector
        self._vectors.append(np.empty(size, dtype))
        return self._vectors[-1]
