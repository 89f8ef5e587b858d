"""The names that a dataset gives its clients, before and after it is loaded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from fedsim.core import ClientData, ScenarioError
from fedsim.core.client_names import ClientNames
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.indices import find_indices
from fedsim.data.partitions.natural import Natural
from fedsim.data.traits import read_data_traits

_GIVEN_NAMES: ContextVar[ClientNames | None] = ContextVar("given client names", default=None)


@contextmanager
def naming_clients(names: ClientNames) -> Iterator[None]:
    """Check scenarios against these names. A deployment knows its clients, but has only placeholder data."""
    token = _GIVEN_NAMES.set(names)
    try:
        yield
    finally:
        _GIVEN_NAMES.reset(token)


def get_client_names(data: ClientData) -> ClientNames:
    """Return the names of loaded data's clients."""
    if not isinstance(data, Partitioned):
        return ClientNames()
    names = data.names_of_clients
    users = data.data_users
    # The user's code may have regrouped the clients.
    if names and len(names) != data.num_clients:
        names = None
    if not names and users is not None and users.clients != tuple(map(str, range(data.num_clients))):
        users = None
    return ClientNames.create(names or None, users)


def predict_client_names(config: Any, count: int) -> ClientNames | None:
    """Return the names of a dataset's `count` clients without loading it, or None if only its content can tell."""
    if (given := _GIVEN_NAMES.get()) is not None:
        return given
    partition = read_data_traits(config).partition
    if (fixed := find_indices(partition)) is not None:
        try:
            names = fixed.list_client_names()
        except ScenarioError:  # The partition reports it.
            return None
        return ClientNames.create(names if len(names) == count else None)
    has_ids = isinstance(partition, Natural) or (config.dataset != "text" and read_data_traits(config).client)
    is_open = config.num_clients is None
    return None if has_ids or is_open or config.dataset in ("femnist", "heart-disease") else ClientNames()
