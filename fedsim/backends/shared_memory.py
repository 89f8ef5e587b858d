"""Shared memory for passing a round's large arrays between processes on one machine.

Ray's object store takes milliseconds to create, announce and locate an object of any size. Copying a model into memory
that the reader has already mapped takes a fraction of a millisecond. Each process overwrites its own segment in every
round and reads the segments of the others.

A segment is anonymous and is found by its owner's process id and file descriptor. It therefore leaves no file behind,
and it is freed when the processes that use it end, even if they crash. This works only on Linux.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

import numpy as np
import numpy.typing as npt

ALIGNMENT = 64  # bytes; a cache line, and wide enough for any vector instruction
# The system reuses file descriptors, so a segment also needs a serial number.
_segment_ids = count()


@dataclass(frozen=True)
class SharedArrayRef:
    """The location of an array in shared memory: the owner's process id, the segment, and the byte offset in it."""

    pid: int
    fd: int
    segment_id: int
    capacity: int
    offset: int
    dtype: str
    shape: tuple[int, ...]


class SharedMemory:
    """A shared memory segment that this process writes and other processes read.

    >>> shared, reader = SharedMemory(), SharedMemoryReader()
    >>> first, second = shared.write([np.arange(3.0), np.zeros((2, 2), np.float32)])
    >>> reader.read(first).tolist(), reader.read(second).shape
    ([0.0, 1.0, 2.0], (2, 2))
    >>> shared.close()
    """

    def __init__(self) -> None:
        self._file = self._segment_id = -1
        self._memory: mmap.mmap | None = None

    def write(self, arrays: Sequence[npt.NDArray[Any]]) -> list[SharedArrayRef]:
        """Overwrite the shared memory segment with the given arrays, and return their locations."""
        # The offset of each array, followed by the total size.
        *offsets, size = np.cumsum([0, *(-(-array.nbytes // ALIGNMENT) * ALIGNMENT for array in arrays)]).tolist()
        self._ensure_capacity(size)
        assert self._memory is not None
        capacity, locations = len(self._memory), []
        for array, first in zip(arrays, offsets, strict=True):
            target = np.frombuffer(self._memory, array.dtype, array.size, first)
            np.copyto(target.reshape(array.shape), array)
            locations.append(
                SharedArrayRef(os.getpid(), self._file, self._segment_id, capacity, first, array.dtype.str, array.shape)
            )
        return locations

    def close(self) -> None:
        """Release the shared memory segment. Readers that have already mapped it can still read it."""
        if self._memory is not None:
            self._memory.close()
            os.close(self._file)
            self._memory = None

    def _ensure_capacity(self, size: int) -> None:
        # The segment never shrinks, because readers would have to map it again.
        if self._memory is not None and size <= len(self._memory):
            return
        self.close()
        self._file, self._segment_id = os.memfd_create("fedsim"), next(_segment_ids)
        os.ftruncate(self._file, max(size, mmap.PAGESIZE))  # an empty file cannot be mapped
        self._memory = mmap.mmap(self._file, 0)


class SharedMemoryReader:
    """Reads the shared memory of other processes, mapping each segment only once."""

    def __init__(self) -> None:
        self._mapped: dict[int, tuple[int, mmap.mmap]] = {}

    def read(self, location: SharedArrayRef) -> npt.NDArray[Any]:
        """Return a read-only view of an array in shared memory. It is valid until the owner writes again.

        Raises
        ------
        OSError, ValueError : this process cannot access the segment.
        """
        segment_id, memory = self._mapped.get(location.pid, (-1, None))
        if memory is None or segment_id != location.segment_id:
            file = os.open(f"/proc/{location.pid}/fd/{location.fd}", os.O_RDONLY | os.O_CLOEXEC)
            try:
                # Map the whole segment, because later arrays will be written to it too.
                memory = mmap.mmap(file, location.capacity, prot=mmap.PROT_READ)
            finally:
                os.close(file)  # The mapping stays valid without the descriptor.
            self._mapped[location.pid] = location.segment_id, memory
        # For shape () the product is 1, and it would be a float without `dtype`.
        size = int(np.prod(location.shape, dtype=np.int64))
        return np.frombuffer(memory, np.dtype(location.dtype), size, location.offset).reshape(location.shape)

    def unmap_segment(self, process: int) -> None:
        """Stop mapping the shared memory of the given process, so that the memory can be freed."""
        self._mapped.pop(process, None)


def has_shared_memory() -> bool:
    """Return whether this system supports anonymous shared memory."""
    return hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd")
