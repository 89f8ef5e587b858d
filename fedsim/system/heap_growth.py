"""Keep a process from growing under arrays of ever new sizes, which leave gaps in its heap."""

from __future__ import annotations

from fedsim.system.process_resources import PROC, release_freed_memory

ALLOWED_GROWTH = 1.05


class HeapTrimmer:
    """Releases freed memory only if the process has outgrown what one step needs, because new pages are slow."""

    def __init__(self) -> None:
        self._needed_pages = 0
        self._is_fresh = True

    def end_step(self) -> None:
        pages = _count_resident_pages()
        if self._is_fresh:
            self._needed_pages = max(self._needed_pages, pages)
        self._is_fresh = pages > ALLOWED_GROWTH * self._needed_pages
        if self._is_fresh:
            release_freed_memory()


def _count_resident_pages() -> int:
    try:
        return int((PROC / "self" / "statm").read_text().split()[1])
    except OSError:
        return 0
