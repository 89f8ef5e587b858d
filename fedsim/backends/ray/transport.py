"""Transport messages between the driver and the Ray hosts, with one call and one reply per round.

Small records are sent inside the call. A large record goes through the driver's shared memory to hosts on the same
machine. It goes through Ray's object store to other hosts, once per machine. A host on the driver's machine puts the
large records of its replies in its own shared memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard

import ray
from flwr.app import ArrayRecord, RecordDict

from fedsim.backends import arrays
from fedsim.backends.arrays import ArrayView
from fedsim.backends.hosted_grid import NodeJob
from fedsim.backends.shared_memory import SharedArrayRef, SharedMemory, SharedMemoryReader

INLINE_BYTES = 100_000
"""Records up to this size are sent inside the call."""

Call = tuple[int, RecordDict, dict[str, int]]
"""A node, its message without the large records, and the positions of those records among the call's arguments."""
PostedRecord = dict[str, SharedArrayRef]


class LargeRecord:
    """A large record that is sent separately, once for all messages that contain it."""

    def __init__(self, record: ArrayRecord) -> None:
        self.record = record
        self.posted: PostedRecord = {}
        self._reference: Any = None

    def get_argument_for(self, beside: bool) -> Any:
        """Return where a host finds the record: shared memory on the driver's machine (`beside`), else Ray's store."""
        if beside and self.posted:
            return self.posted
        if self._reference is None:
            self._reference = ray.put(self.record)
        return self._reference


@dataclass(kw_only=True)
class RayJob(NodeJob):
    """One host's calls in one round, and the large records detached from them."""

    large: list[LargeRecord]


def pack(host: int, round: int, share: Mapping[str, tuple[int, RecordDict]], known: dict[int, LargeRecord]) -> RayJob:
    """Combine a host's messages into one job. `known` collects the round's large records by `id`."""
    keys = sorted(share, key=lambda key: share[key][0])
    calls: list[tuple[Any, ...]] = []
    large: list[LargeRecord] = []
    places: dict[int, int] = {}
    for key in keys:
        node, content = share[key]
        light, apart = RecordDict(), {}
        for name, record in content.items():
            if not _is_large(record):
                light[name] = record
                continue
            if id(record) not in places:  # a record that several messages share is sent once
                places[id(record)] = len(large)
                large.append(known.setdefault(id(record), LargeRecord(record)))
            apart[name] = places[id(record)]
        calls.append((node, light, apart))
    return RayJob(host, round, keys, calls, large=large)


def unpack(
    call: Call, given: Sequence[ArrayRecord | PostedRecord], reader: SharedMemoryReader
) -> tuple[int, RecordDict]:
    """Return a call's node and its message with the large records reattached."""
    node, content, apart = call
    for name, place in apart.items():
        content[name] = _open(given[place], reader)
    return node, content


def write_large_records(shared: SharedMemory, large: Iterable[LargeRecord]) -> None:
    """Write the large records of a round into the driver's shared memory."""
    chosen = list(large)
    for one, posted in zip(chosen, _write(shared, [one.record for one in chosen]), strict=True):
        one.posted = posted


def detach(contents: Sequence[RecordDict], shared: SharedMemory) -> list[dict[str, PostedRecord]]:
    """Move the large records of replies to the host's shared memory, and return their places for each reply."""
    names = [[name for name, record in content.items() if _is_large(record)] for content in contents]
    taken = [content.pop(name) for content, mine in zip(contents, names, strict=True) for name in mine]
    posted = iter(_write(shared, taken) if taken else [])
    return [{name: next(posted) for name in mine} for mine in names]


def attach(
    contents: Sequence[RecordDict], posted: Sequence[Mapping[str, PostedRecord]], reader: SharedMemoryReader
) -> None:
    """Reattach the records that `detach` removed. They stay valid until the host is called again."""
    for content, mine in zip(contents, posted, strict=True):
        for name, record in mine.items():
            content[name] = _open(record, reader)


def _open(record: ArrayRecord | PostedRecord, reader: SharedMemoryReader) -> ArrayRecord:
    if isinstance(record, ArrayRecord):
        return record
    return arrays.record(**{name: reader.read(posted) for name, posted in record.items()})


def _write(shared: SharedMemory, records: Sequence[Any]) -> list[PostedRecord]:
    places = iter(shared.write([array.numpy() for record in records for array in record.values()]))
    return [{name: next(places) for name in record} for record in records]


def _is_large(record: Any) -> TypeGuard[ArrayRecord]:
    if not isinstance(record, ArrayRecord):
        return False
    return sum(a.numpy().nbytes if isinstance(a, ArrayView) else len(a.data) for a in record.values()) > INLINE_BYTES
