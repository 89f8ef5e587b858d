"""Hash data that no input file accounts for, such as the arrays that a user's function returns."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from hashlib import sha256
from typing import Any, Final

import numpy as np

from fedsim.core import ClientData
from fedsim.core.contracts import Ids
from fedsim.data import Partitioned
from fedsim.data.hub import Hub
from fedsim.data.lazy import LazyArray, LazyData
from fedsim.data.lazy_masks import LazyMasks
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import find_plugins

DATA_HASH_KEY: Final = "data_sha256"
"""The key in the summary."""
SAMPLE_SIZE = 256
ROWS_PER_CLIENT = 4


def has_unhashed_data(scenario: Scenario) -> bool:
    """Return whether the data can change while the scenario and its input files stay the same."""
    return isinstance(scenario.data, Hub) or any(key.startswith("data.") for key in find_plugins(scenario))


def hash_data(data: ClientData) -> str | None:
    """Return the SHA-256 of the examples and their partition, or None unless all are arrays in memory."""
    if not isinstance(data, Partitioned) or isinstance(data, LazyData):
        return None
    digest = sha256()
    for part in _list_parts(data):
        digest.update(part)
    return digest.hexdigest()


def hash_loaded_data(data: ClientData) -> str:
    """Return a SHA-256 of any data. Of examples that are read on demand, it covers only an evenly spaced sample."""
    described: Any = data
    if not isinstance(data, Partitioned):
        clients = _space_evenly(data.num_clients, SAMPLE_SIZE // ROWS_PER_CLIENT)
        clients = clients[data.num_examples[clients] > 0]
        positions = np.linspace(0, data.num_examples[clients] - 1, ROWS_PER_CLIENT, dtype=np.int64, axis=1)
        described = data.num_examples, data.rows(clients, positions), data.test
    digest = sha256()
    for part in _list_parts(described):
        digest.update(part)
    return digest.hexdigest()


def _space_evenly(count: int, most: int) -> Ids:
    return np.linspace(0, count - 1, min(count, most), dtype=np.int64)


def _list_parts(value: Any) -> Iterator[bytes | memoryview]:
    if isinstance(value, LazyArray | LazyMasks):
        yield from _list_parts([value.rows, value[_space_evenly(len(value), SAMPLE_SIZE)]])
    elif is_dataclass(value):
        yield from _list_parts([getattr(value, field.name) for field in fields(value)])
    elif isinstance(value, dict):
        yield from _list_parts([*value.items()])
    elif isinstance(value, tuple | list):
        yield f"({len(value)})".encode()
        for item in value:
            yield from _list_parts(item)
    elif isinstance(value, np.ndarray):
        yield f"{value.dtype.str}{value.shape}".encode()
        yield np.ascontiguousarray(value).data if value.dtype.kind in "biuf" else repr(value.tolist()).encode()
    else:
        yield f"{value!r},".encode()
