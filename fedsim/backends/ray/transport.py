"""Transport messages between the main process (driver) and the Ray actors (hosts), with one call and reply per round.

Small Flower records are sent inside the call. A large record, such as the model, goes through the driver's shared
memory to hosts on the same machine. It goes through Ray's object store to other hosts, once per machine. A host on the
driver's machine puts the large records of its replies in its own shared memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard

import ray
from flwr.app import ArrayRecord, RecordDict

from fedsim.backends import flower_arrays
from fedsim.backends.flower_arrays import ZeroCopyFlowerArray
from fedsim.backends.shared_memory import SharedArrayRef, SharedMemory, SharedMemoryReader
from fedsim.backends.worker_pool_grid import WorkerRoundJob

INLINE_BYTES = 100_000
"""Records up to this size are sent inside the call."""

NodeCall = tuple[int, RecordDict, dict[str, int]]
"""A node, its message without the large records, and the positions of those records among the call's arguments."""
SharedRecordRef = dict[str, SharedArrayRef]


class LargeArrayRecord:
    """A large Flower `ArrayRecord`, such as the model.

    It is sent once, separately from the messages that contain it.
    """

    def __init__(self, record: ArrayRecord) -> None:
        self.record = record
        self.shared_ref: SharedRecordRef = {}
        self._reference: Any = None

    def get_reference(self, shares_memory: bool) -> Any:
        """Return a reference through which a Ray actor can read a large set of arrays, such as the model.

        The reference points to the main process's shared memory if the actor can read that memory. Otherwise it points
        to Ray's object store.
        """
        if shares_memory and self.shared_ref:
            return self.shared_ref
        if self._reference is None:
            self._reference = ray.put(self.record)
        return self._reference


@dataclass(kw_only=True)
class RayJob(WorkerRoundJob):
    """The work of one Ray actor in one round, with the large arrays that are sent separately from its messages."""

    large_records: list[LargeArrayRecord]


def build_ray_job(
    host: int, round: int, share: Mapping[str, tuple[int, RecordDict]], large_records: dict[int, LargeArrayRecord]
) -> RayJob:
    """Bundle the messages that one Ray actor must handle in a round.

    Large arrays, such as the model, are taken out of the messages and added to the dict `large_records`, to be sent
    separately. Pass the same dict for all actors in a round, so that each large array is stored only once.
    """
    keys = sorted(share, key=lambda key: share[key][0])
    calls: list[tuple[Any, ...]] = []
    large: list[LargeArrayRecord] = []
    positions: dict[int, int] = {}
    for key in keys:
        node, content = share[key]
        small_records, detached = RecordDict(), {}
        for name, record in content.items():
            if not _is_large_array_record(record):
                small_records[name] = record
                continue
            # Records are keyed by object identity, so a record that several messages share is sent once.
            if id(record) not in positions:
                positions[id(record)] = len(large)
                large.append(large_records.setdefault(id(record), LargeArrayRecord(record)))
            detached[name] = positions[id(record)]
        calls.append((node, small_records, detached))
    return RayJob(host, round, keys, calls, large_records=large)


def unpack_node_message(
    call: NodeCall, attachments: Sequence[ArrayRecord | SharedRecordRef], reader: SharedMemoryReader
) -> tuple[int, RecordDict]:
    """Rebuild a Flower message in a Ray actor, by putting back the large arrays that were sent separately.

    Return the message's destination node and its content.
    """
    node, content, detached = call
    for name, position in detached.items():
        content[name] = _read_shared_array_record(attachments[position], reader)
    return node, content


def write_large_records(shared: SharedMemory, large: Iterable[LargeArrayRecord]) -> None:
    """Write a round's large arrays, such as the model, to shared memory for the Ray actors on this machine."""
    records = list(large)
    for record, shared_refs in zip(
        records, _write_arrays_to_shared_memory(shared, [record.record for record in records]), strict=True
    ):
        record.shared_ref = shared_refs


def detach_large_reply_arrays(contents: Sequence[RecordDict], shared: SharedMemory) -> list[dict[str, SharedRecordRef]]:
    """Move the large arrays out of a Ray actor's replies into shared memory, and return their locations."""
    names = [[name for name, record in content.items() if _is_large_array_record(record)] for content in contents]
    removed = [content.pop(name) for content, large_names in zip(contents, names, strict=True) for name in large_names]
    shared_refs = iter(_write_arrays_to_shared_memory(shared, removed) if removed else [])
    return [{name: next(shared_refs) for name in large_names} for large_names in names]


def attach_large_reply_arrays(
    contents: Sequence[RecordDict], shared_refs: Sequence[Mapping[str, SharedRecordRef]], reader: SharedMemoryReader
) -> None:
    """Complete a Ray actor's replies with the large arrays that the actor left in its shared memory.

    The arrays are not copied, so the actor's next call overwrites them.
    """
    for content, locations in zip(contents, shared_refs, strict=True):
        for name, record in locations.items():
            content[name] = _read_shared_array_record(record, reader)


def _read_shared_array_record(record: ArrayRecord | SharedRecordRef, reader: SharedMemoryReader) -> ArrayRecord:
    if isinstance(record, ArrayRecord):
        return record
    return flower_arrays.build_array_record(**{name: reader.read(shared_refs) for name, shared_refs in record.items()})


def _write_arrays_to_shared_memory(shared: SharedMemory, records: Sequence[Any]) -> list[SharedRecordRef]:
    locations = iter(shared.write([array.numpy() for record in records for array in record.values()]))
    return [{name: next(locations) for name in record} for record in records]


def _is_large_array_record(record: Any) -> TypeGuard[ArrayRecord]:
    if not isinstance(record, ArrayRecord):
        return False
    return (
        sum(a.numpy().nbytes if isinstance(a, ZeroCopyFlowerArray) else len(a.data) for a in record.values())
        > INLINE_BYTES
    )
