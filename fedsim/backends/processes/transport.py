"""Serialize values for other processes, with their large arrays in the sender's shared memory.

Arrays are pickled out of band (protocol 5). A large array is written to shared memory once, even if several values
contain it, and the receiver reads it without copying. Small arrays are sent with the pickle.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from fedsim.backends.shared_memory import SharedArrayRef, SharedMemory, SharedMemoryReader

INLINE_BYTES = 16_384
"""Arrays up to this size are sent with the pickle."""

Bytes = npt.NDArray[np.uint8]
BufferKey = tuple[int, int]
"""The address and byte size of an array in this process, which identify it."""


class RemoteArray(Protocol):
    """The location of an array outside shared memory."""

    def fetch(self) -> Bytes:
        """Return the array, or raise OSError."""


@dataclass(frozen=True)
class PickledValueWithArrays:
    """A parcel: a pickled value with its arrays stored separately, each either as bytes or as a location."""

    body: bytes
    arrays: tuple[SharedArrayRef | RemoteArray | bytes, ...]

    def read(self, reader: SharedMemoryReader, *, copy: bool = False, loads: Callable[..., Any] = pickle.loads) -> Any:
        """Unpickle the value. Without `copy`, its arrays are valid only until the sender writes to its memory again.

        Raises
        ------
        OSError, ValueError : the sender has ended, so its memory cannot be read.
        """
        buffers = [_read_buffer(array, reader) for array in self.arrays]
        return loads(self.body, buffers=[bytes(buffer) for buffer in buffers] if copy else buffers)


def _read_buffer(array: SharedArrayRef | RemoteArray | bytes, reader: SharedMemoryReader) -> Any:
    if isinstance(array, bytes):
        return array
    return reader.read(array) if isinstance(array, SharedArrayRef) else array.fetch()


class SharedMemoryPacker:
    """Pickles values for another process, and writes their large arrays to one segment of shared memory.

    >>> packer, reader = SharedMemoryPacker(), SharedMemoryReader()
    >>> same = np.arange(10_000.0)
    >>> first, second = packer.write([("a", same), ("b", same)])
    >>> first.arrays == second.arrays
    True
    >>> first.read(reader)[1].sum()
    np.float64(49995000.0)
    >>> packer.pickle_without_shared_memory_write(("c", same)).arrays == first.arrays
    True
    >>> packer.close()
    """

    inline_bytes = INLINE_BYTES

    def __init__(self) -> None:
        self._shared = SharedMemory()
        self._shared_refs: dict[BufferKey, SharedArrayRef | RemoteArray] = {}
        self._live_arrays: list[Bytes] = []

    def allocate_sum(self, size: int) -> npt.NDArray[np.float64]:
        """Return an uninitialized vector that `write` need not copy. Earlier parcels become invalid."""
        if 8 * size > self.inline_bytes:
            return self._shared.allocate(8 * size).view(np.float64)
        return np.empty(size)

    def write(self, values: Sequence[Any], dumps: Callable[..., bytes] = pickle.dumps) -> list[PickledValueWithArrays]:
        """Pickle values and write their large arrays to shared memory.

        The results of an earlier `write` become invalid.
        """
        pickled = [pickle_with_buffers(value, dumps) for value in values]
        large = {
            _get_array_address_and_size(buffer): buffer
            for _, arrays in pickled
            for buffer in arrays
            if buffer.nbytes > self.inline_bytes
        }
        # Keep the arrays alive, so that their addresses are not reused.
        self._shared_refs = {}
        self._live_arrays = list(large.values())
        if large:
            self._shared_refs = dict(zip(large, self._store(self._live_arrays), strict=False))
        return [self._build_pickled_value_with_arrays(body, arrays) for body, arrays in pickled]

    def _store(self, arrays: Sequence[Bytes]) -> Sequence[SharedArrayRef | RemoteArray]:
        """Store the arrays, and return their locations."""
        return self._shared.write(arrays)

    def write_and_forget(
        self, values: Sequence[Any], dumps: Callable[..., bytes] = pickle.dumps
    ) -> list[PickledValueWithArrays]:
        """Like `write`, but let the original arrays be freed."""
        parcels = self.write(values, dumps)
        self._shared_refs = {}
        self._live_arrays = []
        return parcels

    def pickle_without_shared_memory_write(self, value: Any) -> PickledValueWithArrays:
        """Pickle a value for another process, without writing to the shared memory.

        If one of the value's arrays is already in shared memory from the last call of `write`, only its location is
        sent. Other arrays are copied.
        """
        return self._build_pickled_value_with_arrays(*pickle_with_buffers(value, pickle.dumps))

    def _build_pickled_value_with_arrays(self, body: bytes, arrays: Sequence[Bytes]) -> PickledValueWithArrays:
        return PickledValueWithArrays(
            body,
            tuple(self._shared_refs.get(_get_array_address_and_size(buffer)) or buffer.tobytes() for buffer in arrays),
        )

    def close(self) -> None:
        """Release the shared memory segment through which this process sends large arrays to other processes."""
        self._shared_refs = {}
        self._live_arrays = []
        self._shared.close()


def pickle_with_buffers(value: Any, dumps: Callable[..., bytes]) -> tuple[bytes, list[Bytes]]:
    """Return a value's pickle, and views of the arrays that it leaves out."""
    buffers: list[pickle.PickleBuffer] = []
    body = dumps(value, protocol=5, buffer_callback=buffers.append)
    return body, [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers]


def _get_array_address_and_size(array: Bytes) -> BufferKey:
    return array.__array_interface__["data"][0], array.nbytes
