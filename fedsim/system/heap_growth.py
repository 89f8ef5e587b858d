"""Keep a process from growing under arrays of ever new sizes, which leave gaps in its heap."""

from __future__ import annotations

import psutil

from fedsim.system.process_resources import release_freed_memory

ALLOWED_GROWTH = 1.05


class HeapTrimmer:
    """Releases freed memory only if the process has outgrown what one step needs, because new pages are slow."""

    def __init__(self) -> None:
        self._needed_bytes = 0
        self._is_fresh = True

    def end_step(self) -> None:
        size = _read_resident_bytes()
        if self._is_fresh:
            self._needed_bytes = max(self._needed_bytes, size)
        self._is_fresh = size > ALLOWED_GROWTH * self._needed_bytes
        if self._is_fresh:
            release_freed_memory()


def _read_resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)
