"""A study's connection to its cluster, kept between its parts: what the machines have loaded by then stays loaded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar


class _Kept:
    """The session that is open, if any, and what closes it."""

    def __init__(self) -> None:
        self.address: str | None = None
        self.stack = ExitStack()

    def close(self) -> None:
        self.address = None
        self.stack.close()


_kept: ContextVar[_Kept | None] = ContextVar("kept", default=None)


@contextmanager
def kept_open() -> Iterator[None]:
    """Keep what `connected` opens inside this block open until its end."""
    kept = _Kept()
    token = _kept.set(kept)
    try:
        with kept.stack:
            yield
    finally:
        _kept.reset(token)


def disconnect() -> None:
    """Close what is kept open: a run that comes now may open a session of its own, and a process has one."""
    kept = _kept.get()
    if kept is not None:
        kept.close()


@contextmanager
def connected(address: str) -> Iterator[None]:
    """Be connected to the cluster at an address.

    Raises
    ------
    ClusterLostError : there is none, or its machines have other software than this one.
    """
    from fedsim.backends.ray.session import session

    kept = _kept.get()
    if kept is None:
        with session(address, 1):
            yield
        return
    if kept.address != address:
        kept.close()
        kept.stack.enter_context(session(address, 1))
        kept.address = address
    yield
