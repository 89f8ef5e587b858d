"""What goes from process to process: pickled, and what is large in it beside, in the sender's shared memory.

The arrays of a value are pickled out of band (protocol 5). Those that are large lie in shared memory, once for all
values that hold them, and are read there without a copy; the others travel with the value, as all do where no memory
can be shared.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.shared_memory import Posted, Reader, SharedMemory, available

INLINE_BYTES = 16_384
"""Arrays up to this size travel with the value."""

Bytes = npt.NDArray[np.uint8]
Place = tuple[int, int]
"""Where an array lies in its process, and how long it is."""


@dataclass(frozen=True)
class Packed:
    """A pickled value: its body, and its arrays in order, each as bytes or as its place in shared memory."""

    body: bytes
    arrays: tuple[Posted | bytes, ...]

    def read(self, reader: Reader, *, copy: bool = False) -> Any:
        """Return the value. Its arrays hold until the memory is written again, or for good when they are a `copy`.

        Raises
        ------
        OSError, ValueError : the memory of a process that has ended cannot be read any more.
        """
        buffers: list[Any] = [one if isinstance(one, bytes) else reader.read(one) for one in self.arrays]
        return pickle.loads(self.body, buffers=[bytes(one) for one in buffers] if copy else buffers)


class Packer:
    """Packs values; the large arrays of all values of one `write` lie in shared memory together.

    >>> packer, reader = Packer(), Reader()
    >>> same = np.arange(10_000.0)
    >>> first, second = packer.write([("a", same), ("b", same)])
    >>> first.arrays == second.arrays, first.read(reader)[1].sum(), packer.again(("c", same)).arrays == first.arrays
    (True, np.float64(49995000.0), True)
    >>> packer.close()
    """

    def __init__(self) -> None:
        self._shared = SharedMemory() if available() else None
        self._posted: dict[Place, Posted] = {}
        self._held: list[Bytes] = []

    def write(self, values: Sequence[Any], dumps: Callable[..., bytes] = pickle.dumps) -> list[Packed]:
        """Return each value packed; those of an earlier `write` cannot be read any more."""
        taken = [_pickled(value, dumps) for value in values]
        large = {_place(one): one for _, arrays in taken for one in arrays if one.nbytes > INLINE_BYTES}
        self._posted, self._held = {}, list(large.values())  # held, so that no place is given to another array
        if large and self._shared is not None:
            self._posted = dict(zip(large, self._shared.write(self._held), strict=True))
        return [self._packed(body, arrays) for body, arrays in taken]

    def again(self, value: Any) -> Packed:
        """Pack one more value, without touching the memory: what lies there already is pointed to."""
        return self._packed(*_pickled(value, pickle.dumps))

    def _packed(self, body: bytes, arrays: Sequence[Bytes]) -> Packed:
        return Packed(body, tuple(self._posted.get(_place(one)) or one.tobytes() for one in arrays))

    def close(self) -> None:
        """Give the memory back."""
        self._posted, self._held = {}, []
        if self._shared is not None:
            self._shared.close()


def _pickled(value: Any, dumps: Callable[..., bytes]) -> tuple[bytes, list[Bytes]]:
    buffers: list[pickle.PickleBuffer] = []
    body = dumps(value, protocol=5, buffer_callback=buffers.append)
    return body, [np.frombuffer(one.raw(), np.uint8) for one in buffers]


def _place(array: Bytes) -> Place:
    return array.__array_interface__["data"][0], array.nbytes
