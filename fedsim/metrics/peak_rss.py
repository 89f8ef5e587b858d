"""How much memory a run took at most: resident set sizes of this process and everything it started."""

from __future__ import annotations

import os

from fedsim.system.portable import has_children, parents, peak_of


def peak_rss_bytes(pid: int | None = None) -> int:
    """Return the sum of the peak resident sizes of a process (default: this one) and its living descendants.

    Pages shared between processes (the object store, libraries) count once in each. Processes that have ended count
    no more: ask before hosts are shut down.
    """
    return sum(map(peak_of, family(os.getpid() if pid is None else pid)))


def family(root: int) -> set[int]:
    """Return the ids of a process and of its living descendants."""
    found = {root}
    if root == os.getpid() and not has_children():  # to look at every process takes longer than many a short run
        return found
    known = parents()
    while more := {child for child, parent in known.items() if parent in found} - found:
        found |= more
    return found
