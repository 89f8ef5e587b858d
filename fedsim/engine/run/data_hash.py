"""Hash data that no input file accounts for, such as the arrays that a user's function returns."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from hashlib import sha256
from typing import Any, Final

import numpy as np

from fedsim.core import ClientData
from fedsim.data import Partitioned
from fedsim.data.hub import Hub
from fedsim.data.lazy import LazyData
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import find_plugins

DATA_HASH_KEY: Final = "data_sha256"
"""The key in the summary."""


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


def _list_parts(value: Any) -> Iterator[bytes | memoryview]:
    if is_dataclass(value):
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
