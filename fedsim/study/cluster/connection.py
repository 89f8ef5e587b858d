"""Keep the Ray connection open between the stages of a study, so that Ray's workers need not import PyTorch again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar


class _OpenRaySession:
    """A connection to Ray that stays open between runs. It remembers the address of the Ray cluster, if any."""

    def __init__(self) -> None:
        self.address: str | None = None
        self.stack = ExitStack()

    def close(self) -> None:
        self.address = None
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
def connected_to_cluster(address: str) -> Iterator[None]:
    """Connect to the Ray cluster at `address` for a `with` block, or reuse the session that a study keeps open.

    Raises
    ------
    ClusterLostError : the cluster is unreachable, or has another version of Ray or Python.
    """
    from fedsim.backends.ray.session import open_ray_session

    session = _open_session.get()
    if session is None:
        with open_ray_session(address, 1):
            yield
        return
    if session.address != address:
        session.close()
        session.stack.enter_context(open_ray_session(address, 1))
        session.address = address
    yield
