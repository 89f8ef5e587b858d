"""Send parcels through Ray's object store, to hosts that cannot read the sender's shared memory.

Each large array is one object, which Ray copies to a machine once, however many of its hosts read it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import ray
from ray.exceptions import RayError

from fedsim.backends.processes.transport import Bytes, SharedMemoryPacker

INLINE_BYTES = 100_000
"""Arrays up to this size are sent inside the call."""


@dataclass(frozen=True)
class StoredArray:
    """An array in Ray's object store. Only Ray may pickle it, because Ray counts the references."""

    reference: Any
    timeout_s: float | None

    def fetch(self) -> Bytes:
        try:
            array: Bytes = ray.get(self.reference, timeout=self.timeout_s)
        except RayError as error:
            raise OSError(f"{type(error).__name__} from Ray's object store") from error
        return array


class ObjectStorePacker(SharedMemoryPacker):
    """Puts the large arrays into Ray's object store. A reader waits up to `timeout_s` seconds for each."""

    inline_bytes = INLINE_BYTES

    def __init__(self, timeout_s: float | None = None) -> None:
        super().__init__()
        self._timeout_s = timeout_s

    def _store(self, arrays: Sequence[Bytes]) -> list[StoredArray]:
        return [StoredArray(ray.put(array), self._timeout_s) for array in arrays]
