"""A node's sum before it is a NumPy array: deferred, or on a GPU.

Nodes of the driver's own process add such sums straight to the round's total, which saves writing or downloading each.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.column_blocks import add_vectors
from fedsim.core.sum_memory import allocate_sum


class DeferredSum(ABC):
    """A sum that collects several terms, to add them in one pass over its memory."""

    @abstractmethod
    def compute(self) -> npt.NDArray[np.float64]:
        """Return the sum."""

    @abstractmethod
    def add_to(self, total: npt.NDArray[np.float64]) -> None:
        """Do `total += self.compute()`."""


def add_sum(total: Any, part: Any) -> Any:
    """Add a node's sum, finished or not, to a total in place, and return that. A total of None counts as zero."""
    if total is None and isinstance(part, np.ndarray):
        return add_vectors([part], allocate_sum(len(part)))
    if total is None:
        return part.compute() if isinstance(part, DeferredSum) else part + 0.0
    if isinstance(part, DeferredSum):
        part.add_to(total)
    else:
        total += part
    return total


def finish_sum(total: Any) -> npt.NDArray[np.float64]:
    """Return a sum as a NumPy array."""
    if isinstance(total, np.ndarray):
        return total
    if isinstance(total, DeferredSum):
        return total.compute()
    if not hasattr(total, "__array_function__"):
        return np.asarray(total)
    finished = allocate_sum(len(total))
    np.copyto(finished, total)
    return finished
