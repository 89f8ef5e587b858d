"""The plugin names that installed packages register as entry points."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import lru_cache
from importlib import metadata


def find_entry_points(group: str) -> dict[str, metadata.EntryPoint]:
    """Return the Python entry points that installed packages register in `group`, as a dict by name.

    Packages that were installed after this process started are included.
    """
    folders = []
    for folder in sys.path:
        with suppress(OSError):
            folders.append((os.path.abspath(folder), os.stat(folder or ".").st_mtime_ns))
    return {
        point.name: point for point in sorted(_read_entry_points(group, tuple(folders)), key=lambda point: point.name)
    }


@lru_cache(maxsize=64)
def _read_entry_points(group: str, folders: tuple[tuple[str, int], ...]) -> metadata.EntryPoints:
    """Read the Python entry points that installed packages register in `group`. The result is cached."""
    # `folders` describes `sys.path`. It is only part of the cache key, so that a change there causes a new read.
    return metadata.entry_points(group=group)
