"""The words that installed packages have registered as entry points."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import lru_cache
from importlib import metadata


def entry_points(group: str) -> dict[str, metadata.EntryPoint]:
    """Return what is registered in a group, by its word; also by a package that was installed a moment ago."""
    places = []
    for place in sys.path:
        with suppress(OSError):
            places.append((os.path.abspath(place), os.stat(place or ".").st_mtime_ns))
    return {point.name: point for point in sorted(_read(group, tuple(places)), key=lambda point: point.name)}


@lru_cache(maxsize=64)
def _read(group: str, places: tuple[tuple[str, int], ...]) -> metadata.EntryPoints:
    """Ask all packages; anew only when one of the `places` where they lie has changed."""
    return metadata.entry_points(group=group)
