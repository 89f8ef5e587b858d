"""Peak memory use (resident set size) of a process and its descendants."""

from __future__ import annotations

import os

from fedsim.system.portable import has_children, read_parent_pids, read_peak_memory


def peak_rss_bytes(pid: int | None = None) -> int:
    """Return the sum of the peak resident sizes of a process (default: this one) and its running descendants.

    Shared pages (Ray's object store, libraries) are counted once per process. Processes that have exited are not
    counted, so call this before the hosts shut down.
    """
    return sum(map(read_peak_memory, list_process_tree(os.getpid() if pid is None else pid)))


def list_process_tree(root: int) -> set[int]:
    """Return the ids of a process and of its living descendants."""
    found = {root}
    if root == os.getpid() and not has_children():  # Scanning all processes can take longer than a short run.
        return found
    known = read_parent_pids()
    while more := {child for child, parent in known.items() if parent in found} - found:
        found |= more
    return found
