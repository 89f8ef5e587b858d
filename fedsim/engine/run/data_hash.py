"""Tell whether two runs had the same data, if no input file accounts for them, as for a user's function.

A *digest* covers every example. Data that are read on demand cost one *pass*, in which no example is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass, field, fields, is_dataclass
from functools import partial
from hashlib import sha256
from itertools import product
from typing import Any, Final, Literal

import numpy as np

from fedsim.core import ClientData
from fedsim.core.data import get_own_test
from fedsim.data import Partitioned
from fedsim.data.example_reader import ExampleReader
from fedsim.data.hub import Hub
from fedsim.data.lazy import LazyArray, LazyData
from fedsim.data.lazy_masks import LazyMasks
from fedsim.plugins.object_hash import hash_object_contents
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import find_plugins

DATA_HASH_KEY: Final = "data_sha256"
"""The key in the summary."""
SHORT_PASS = 1000
"""Any run may read this many examples for a digest."""
LONGEST_PASS_OF_STUDY = 100_000_000
"""Only generated populations are larger."""
_BLOCK = 64

Digests = Mapping[str, Any]
"""`pool` covers the examples that the clients draw from. `data` also covers the targets, the split and the partition.

It is empty if the data are unknown.
"""


def has_unhashed_data(scenario: Scenario) -> bool:
    """Return whether the data can change while the scenario and its input files stay the same."""
    return isinstance(scenario.data, Hub) or any(key.startswith("data.") for key in find_plugins(scenario))


def is_same_data(before: Digests, now: Digests, part: Literal["data", "pool"] = "data") -> bool | None:
    """Return whether two runs had the same data, or None if that is unknown.

    >>> known = {"pool": "a", "data": "b"}
    >>> is_same_data(known, known), is_same_data(known, known | {"data": "c"}), is_same_data({}, {})
    (True, False, None)
    """
    if "pool" not in before or "pool" not in now:
        return None
    return bool(before[part] == now[part])


@dataclass
class DataHasher:
    """Computes digests. It makes one pass for all readers in an equal state, such as those of a study's seeds."""

    longest_pass: int = LONGEST_PASS_OF_STUDY
    passes: dict[str, str] = field(default_factory=dict)

    def digest(self, scenario: Scenario, data: ClientData) -> Digests:
        """Return the digests, or none if the input files stand for the data or the pass would be too long."""
        if not has_unhashed_data(scenario) or _count_examples_on_demand(data) > self.longest_pass:
            return {}
        readers: dict[int, str] = {}
        if not isinstance(data, Partitioned):
            whole = self._recall(data, partial(self._hash, _read_client_data(data), readers))
            return {"pool": whole, "data": whole}
        pool = self._hash([data.x], readers)
        others = [getattr(data, one.name) for one in fields(data) if one.name != "x"]
        return {"pool": pool, "data": self._hash([pool, *others], readers)}

    def _recall(self, source: object, compute: Callable[[], str]) -> str:
        if not (state := hash_object_contents(source)):
            return compute()
        if state not in self.passes:
            self.passes[state] = compute()
        return self.passes[state]

    def _hash(self, values: Iterable[Any], readers: dict[int, str]) -> str:
        digest = sha256()
        for value in values:
            for part in self._list_parts(value, readers):
                digest.update(part)
        return digest.hexdigest()

    def _list_parts(self, value: Any, readers: dict[int, str]) -> Iterator[bytes | memoryview]:
        if isinstance(value, LazyArray | LazyMasks):
            reader = value.reader
            # A reader with a length is read in its own order, which depends on no seed.
            if id(reader) not in readers and isinstance(reader, Sized):
                readers[id(reader)] = self._recall(reader, partial(self._hash, _read_rows(reader), readers))
            items: Iterable[Any] = (
                [readers.get(id(reader)), value.rows] if isinstance(reader, Sized) else _read_blocks(value)
            )
        elif is_dataclass(value):
            items = [getattr(value, one.name) for one in fields(value)]
        elif isinstance(value, dict | tuple | list):
            items = [*value.items()] if isinstance(value, dict) else value
        elif isinstance(value, np.ndarray):
            yield f"{value.dtype.str}{value.shape}".encode()
            yield np.ascontiguousarray(value).data if value.dtype.kind in "biuf" else repr(value.tolist()).encode()
            return
        else:
            yield f"{value!r},".encode()
            return
        yield b"("
        for item in items:
            yield from self._list_parts(item, readers)
        yield b")"


def _count_examples_on_demand(data: ClientData) -> int:
    is_in_memory = isinstance(data, Partitioned) and not isinstance(data, LazyData)
    return 0 if is_in_memory else int(np.sum(data.num_examples))


def _read_rows(reader: ExampleReader) -> Iterator[Any]:
    assert isinstance(reader, Sized)
    with reader.batch_reading_context():
        for row in range(len(reader)):
            yield reader.read(row, row, training=False)


def _read_blocks(array: LazyArray | LazyMasks) -> Iterator[Any]:
    for first in range(0, len(array), _BLOCK):
        yield array[first : first + _BLOCK]


def _read_client_data(data: ClientData) -> Iterator[Any]:
    yield data.test
    own = get_own_test(data)
    for part in (data,) if own is None else (data, own):
        sizes = np.asarray(part.num_examples)
        yield sizes
        # Clients of one size are read together, because a population may have millions.
        for size in np.unique(sizes[sizes > 0]).tolist():
            clients = np.flatnonzero(sizes == size)
            step = max(1, _BLOCK // size)
            for first, start in product(range(0, len(clients), step), range(0, size, _BLOCK)):
                group = clients[first : first + step]
                yield part.rows(group, np.tile(np.arange(start, min(size, start + _BLOCK)), (len(group), 1)))
