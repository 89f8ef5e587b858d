"""The plugin names that installed packages register as entry points."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from importlib import metadata

_kept_built_ins: ContextVar[Collection[str]] = ContextVar("kept_built_ins", default=())


@contextmanager
def keeping_built_ins(names: Collection[str]) -> Iterator[None]:
    """Let no installed plugin replace a built-in of one of these names."""
    token = _kept_built_ins.set(names)
    try:
        yield
    finally:
        _kept_built_ins.reset(token)


def is_kept_built_in(name: str) -> bool:
    """Return whether `keeping_built_ins` is in force for this name."""
    return name in _kept_built_ins.get()


def find_entry_points(group: str) -> dict[str, metadata.EntryPoint]:
    """Return the Python entry points that installed packages register in `group`, as a dict by name.

    Packages that were installed after this process started are included.
    """
    folders = []
    for folder in sys.path:
        with suppress(OSError):
            folders.append((os.path.abspath(folder), os.stat(folder or ".").st_mtime_ns))
    points = [point for point in _read_entry_points(tuple(folders)) if point.group == group]
    return {point.name: point for point in sorted(points, key=lambda point: point.name)}


@lru_cache(maxsize=8)
def _read_entry_points(folders: tuple[tuple[str, int], ...]) -> list[metadata.EntryPoint]:
    """Read all of fedsim's groups at once, because each read opens every installed package."""
    # `folders` describes `sys.path`. It is only part of the cache key, so that a change there causes a new read.
    points = (point for package in metadata.distributions() for point in package.entry_points)
    # The last of two equal names wins, and Python imports from the first folder.
    return [point for point in points if point.group.startswith("fedsim.")][::-1]
