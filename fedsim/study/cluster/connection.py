"""Keep a study's cluster connection open between its stages, so that Ray's workers need not import PyTorch again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar


class _OpenSession:
    """The address of the open session, if any, and the exit stack that closes it."""

    def __init__(self) -> None:
        self.address: str | None = None
        self.stack = ExitStack()

    def close(self) -> None:
        self.address = None
        self.stack.close()


_kept: ContextVar[_OpenSession | None] = ContextVar("kept", default=None)


@contextmanager
def keeping_session_open() -> Iterator[None]:
    """Keep a session that `connected_to_cluster` opens inside this block open until the block ends."""
    kept = _OpenSession()
    token = _kept.set(kept)
    try:
        with kept.stack:
            yield
    finally:
        _kept.reset(token)


def disconnect() -> None:
    """Close the kept session. A process can have only one Ray session, and the next run may open its own."""
    kept = _kept.get()
    if kept is not None:
        kept.close()


@contextmanager
def connected_to_cluster(address: str) -> Iterator[None]:
    """Connect to the cluster at `address` for this block, or reuse the kept session.

    Raises
    ------
    ClusterLostError : the cluster is unreachable, or has another version of Ray or Python.
    """
    from fedsim.backends.ray.session import open_ray_session

    kept = _kept.get()
    if kept is None:
        with open_ray_session(address, 1):
            yield
        return
    if kept.address != address:
        kept.close()
        kept.stack.enter_context(open_ray_session(address, 1))
        kept.address = address
    yield
