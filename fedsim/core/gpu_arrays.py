"""What code without PyTorch needs to know about arrays on a GPU, which `fedsim.clients.device_arrays` implements."""

from __future__ import annotations

from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt


class GpuArray:
    """Base class of the arrays that have NumPy's interface and lie on a GPU."""

    __slots__ = ()


def is_on_gpu(array: object) -> bool:
    """Return whether a value is such an array."""
    return isinstance(array, GpuArray)


def download(*values: Any) -> list[Any]:
    """Return the values with each small floating-point GPU array as a NumPy array. The CPU waits once for all."""
    remote = [value for value in values if isinstance(value, GpuArray)]
    if not remote:
        return list(values)
    arrays: list[npt.NDArray[Any]] = remote  # type: ignore[assignment]
    joined = np.asarray(np.concatenate([array.reshape(-1) for array in arrays]))
    parts = np.split(joined, list(accumulate(array.size for array in arrays[:-1])))
    local = (part.reshape(array.shape).astype(array.dtype) for part, array in zip(parts, arrays, strict=True))
    return [next(local) if isinstance(value, GpuArray) else value for value in values]
