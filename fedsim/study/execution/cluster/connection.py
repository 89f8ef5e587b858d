"""Keep a cluster's connection and workers between the stages of a study, so that each worker starts only once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

K = TypeVar("K")
T = TypeVar("T")


class _OpenRaySession:
    def __init__(self) -> None:
        self.key: object = None
        self.connection: Any = None
        self.stack = ExitStack()

    def close(self) -> None:
        self.key = self.connection = None
        self.stack.close()


_open_session: ContextVar[_OpenRaySession | None] = ContextVar("session", default=None)


@contextmanager
def keep_ray_session_open() -> Iterator[None]:
    """Keep any Ray session that is opened inside this `with` block open until the block ends, so that it is reused."""
    session = _OpenRaySession()
    token = _open_session.set(session)
    try:
        with session.stack:
            yield
    finally:
        _open_session.reset(token)


def disconnect_from_ray() -> None:
    """Close the connection to Ray that a comparison or sweep keeps open between its runs.

    A process can have only one Ray connection, and the next run may need to open a different one.
    """
    session = _open_session.get()
    if session is not None:
        session.close()


@contextmanager
def connected_to_cluster(key: K, connect: Callable[[K], AbstractContextManager[T]]) -> Iterator[T]:
    """Enter `connect(key)`, unless the study has kept that connection open. An exception closes it."""
    session = _open_session.get()
    if session is None:
        with connect(key) as connection:
            yield connection
        return
    if session.key != key:
        session.close()
        session.connection = session.stack.enter_context(connect(key))
        session.key = key
    try:
        yield session.connection
    except BaseException:
        session.close()
        raise
