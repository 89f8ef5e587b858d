"""The memory in which nodes build their sums. A host provides shared memory, so that its replies need no copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
import numpy.typing as npt

Allocator = Callable[[int], npt.NDArray[np.float64]]
_allocator: ContextVar[Allocator] = ContextVar("allocator", default=np.empty)


def allocate_sum(size: int) -> npt.NDArray[np.float64]:
    """Return an uninitialized float64 vector for a sum that a node sends."""
    return _allocator.get()(size)


@contextmanager
def allocating_sums(allocator: Allocator) -> Iterator[None]:
    """Let `allocate_sum` call `allocator` inside the block."""
    token = _allocator.set(allocator)
    try:
        yield
    finally:
        _allocator.reset(token)
