"""Send parcels through Ray's object store, to hosts that cannot read the sender's shared memory.

Each large array is one object, which Ray copies to a machine once, however many of its hosts read it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

import ray
from ray.exceptions import RayError

from fedsim.backends.processes.transport import Bytes, SharedMemoryPacker
from fedsim.backends.ray.chunks import CHUNK_BYTES, CHUNKS_IN_FLIGHT
from fedsim.core import CapacityError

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


def check_object_stores(machines: Collection[str], model_bytes: int) -> None:
    """Raise CapacityError unless the model and the chunks of a reply fit into each object store on their way.

    `machines` has Ray's IDs of the machines whose hosts do not share the driver's memory.
    """
    if not machines:
        return
    used = {*machines, ray.get_runtime_context().get_node_id()}
    reply_bytes = CHUNKS_IN_FLIGHT * CHUNK_BYTES
    list_machines: Callable[[], list[dict[str, Any]]] = ray.nodes
    for machine in list_machines():
        size = machine["Resources"].get("object_store_memory")
        if machine["NodeID"] in used and size is not None and size < model_bytes + reply_bytes:
            # The last round's model may still be there when the next one arrives.
            advised = ceil(2 * (model_bytes + reply_bytes) / 10**8) * 10**8
            raise CapacityError(
                f"engine.address: Ray's object store on {machine['NodeManagerAddress']} has {size / 1e6:,.0f} MB, but "
                f"a round needs {model_bytes / 1e6:,.0f} MB for the model and {reply_bytes / 1e6:.0f} MB for the "
                f"replies; start Ray there with --object-store-memory={advised}, plus the size of the dataset"
            )
