"""Flower arrays that wrap NumPy arrays without copying. They are serialized only when their bytes are read."""

from __future__ import annotations

from functools import cache
from io import BytesIO
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord
from flwr.common.constant import SType

_NUMPY = str(SType.NUMPY)


@cache
def _dtype_name(dtype: np.dtype[Any]) -> str:
    """Return a dtype's name as Flower writes it. It is cached because `str(dtype)` takes microseconds."""
    return str(dtype)


class ArrayView(Array):
    """A Flower `Array` that wraps a NumPy array without copying it.

    Nothing is serialized within a process, or on Ray, which sends NumPy buffers out of band. Flower's own transports
    read `data` and get the usual `.npy` bytes.
    """

    def __init__(self, values: npt.NDArray[Any]) -> None:
        # Skip the base class's constructor, which requires the bytes.
        self.__dict__.update(dtype=_dtype_name(values.dtype), shape=values.shape, stype=_NUMPY, _values=values)

    @property
    def data(self) -> bytes:  # type: ignore[override]  # the base class stores what is computed here
        """The `.npy` bytes."""
        buffer = BytesIO()
        np.save(buffer, self.__dict__["_values"], allow_pickle=False)
        return buffer.getvalue()

    def numpy(self) -> npt.NDArray[Any]:
        """Return the array itself."""
        values: npt.NDArray[Any] = self.__dict__["_values"]
        return values

    def deflate(self) -> bytes:
        """Return the bytes for Flower's network transport, labeled as a plain `Array` so that Flower can read them."""
        return b"Array" + super().deflate().removeprefix(type(self).__qualname__.encode())

    def __reduce__(self) -> tuple[Any, ...]:
        return ArrayView, (self.__dict__["_values"],)


def record(**values: npt.NDArray[Any]) -> ArrayRecord:
    """Return an `ArrayRecord` of views. They are set one by one, because the constructor would serialize them."""
    made = ArrayRecord()
    for name, value in values.items():
        made[name] = ArrayView(value)
    return made
