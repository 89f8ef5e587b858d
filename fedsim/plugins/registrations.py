"""Remember what each plugin file registers while it is imported, so that it applies only to the runs that use it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from typing import Any

Registered = dict[str, Any]

_open: ContextVar[tuple[Registered, ...]] = ContextVar("open registrations", default=())
_by_file: dict[str, Registered] = {}
_last_use: dict[str, int] = {}
_uses = count()


@contextmanager
def _opening(registrations: tuple[Registered, ...]) -> Iterator[None]:
    token = _open.set(registrations)
    try:
        yield
    finally:
        _open.reset(token)


@contextmanager
def collecting() -> Iterator[Registered]:
    """Collect what an import in this thread registers."""
    registered: Registered = {}
    with _opening((*_open.get(), registered)):
        yield registered


@contextmanager
def suspended() -> Iterator[None]:
    """Attribute nothing to the plugin that imports a library. Python runs a library once, for all of its users."""
    with _opening(()):
        yield


def get_open() -> tuple[Registered, ...]:
    """Return the registrations of the files that this thread is importing, the outermost first."""
    return _open.get()


def assign(file: str, registered: Registered) -> None:
    """Replace a file's registrations."""
    if registered:
        mark_as_latest([file])
        _by_file[file] = registered
    else:
        _by_file.pop(file, None)


def get_registered(file: str) -> Registered:
    """Return what a file registered when it was last imported."""
    return dict(_by_file.get(file, {}))


def mark_as_latest(files: Collection[str]) -> None:
    """Let these files win in `merge_all`."""
    _last_use.update(dict.fromkeys(files, next(_uses)))


def merge_all() -> Registered:
    """Return the registrations of all files."""
    merged: Registered = {}
    for file in sorted(_by_file, key=_last_use.__getitem__):
        merged |= get_registered(file)
    return merged


def list_owners(name: str) -> list[Registered]:
    """Return the registrations of the files that have a name."""
    return [registered for registered in _by_file.values() if name in registered]


def remove(name: str) -> None:
    """Remove a name from the files that are being imported, or else from all files."""
    for registered in _open.get() or list(_by_file.values()):
        registered.pop(name, None)
