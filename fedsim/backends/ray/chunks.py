"""Bring a host's result to the driver in chunks, so that Ray's object store holds only a few megabytes of it.

The host pickles the result, and keeps its arrays where they are. Its answer has the first chunk, and the driver asks
for the others, a few at a time.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from ray import cloudpickle

from fedsim.backends.processes.transport import Bytes, pickle_with_buffers

CHUNK_BYTES = 4 << 20
CHUNKS_IN_FLIGHT = 4


@dataclass(frozen=True)
class ChunkedResult:
    """The sizes of a result's pickle and arrays, and the first chunk of their joined bytes."""

    sizes: tuple[int, ...]
    first: bytes

    def fetch(self, request: Callable[[int, int], Any], wait: Callable[[Any], Bytes]) -> Any:
        """Return the result. `request` starts a call of `ChunkSource.read`, and `wait` returns its answer."""
        body, *arrays = buffers = [np.empty(size, np.uint8) for size in self.sizes]
        start = 0
        for chunk in self._iterate_chunks(request, wait):
            filled = 0
            for part in _select_range(buffers, start, start + len(chunk)):
                part[:] = chunk[filled : filled + len(part)]
                filled += len(part)
            start += filled
        return pickle.loads(body.data, buffers=arrays)

    def _iterate_chunks(self, request: Callable[[int, int], Any], wait: Callable[[Any], Bytes]) -> Iterator[Bytes]:
        yield np.frombuffer(self.first, np.uint8)
        requested: deque[Any] = deque()
        for start in range(len(self.first), sum(self.sizes), CHUNK_BYTES):
            requested.append(request(start, start + CHUNK_BYTES))
            if len(requested) == CHUNKS_IN_FLIGHT:
                yield wait(requested.popleft())
        while requested:
            yield wait(requested.popleft())


class ChunkSource:
    """Keeps a host's result until the driver has read its last chunk, or until the next result.

    >>> source = ChunkSource()
    >>> source.offer({"sum": np.ones(10**6)}).fetch(source.read, lambda chunk: chunk)["sum"].sum()
    np.float64(1000000.0)
    """

    def __init__(self) -> None:
        self._buffers: list[Bytes] = []

    def offer(self, result: Any) -> ChunkedResult:
        """Return what the driver needs to fetch a result."""
        body, arrays = pickle_with_buffers(result, cloudpickle.dumps)
        self._buffers = [np.frombuffer(body, np.uint8), *arrays]
        return ChunkedResult(tuple(map(len, self._buffers)), self.read(0, CHUNK_BYTES).tobytes())

    def read(self, start: int, stop: int) -> Bytes:
        """Return a range of the result's bytes."""
        parts = list(_select_range(self._buffers, start, stop))
        if stop >= sum(map(len, self._buffers)):
            self._buffers = []
        return parts[0] if len(parts) == 1 else np.concatenate(parts)


def _select_range(buffers: Sequence[Bytes], start: int, stop: int) -> Iterator[Bytes]:
    """Yield the views of a range of the joined buffers."""
    offset = 0
    for buffer in buffers:
        if offset < stop and start < offset + len(buffer):
            yield buffer[max(0, start - offset) : stop - offset]
        offset += len(buffer)
