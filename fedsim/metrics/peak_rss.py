"""Peak memory use (resident set size) of a process and its descendants."""

from __future__ import annotations

import os
from contextlib import suppress

import psutil

from fedsim.system.process_resources import has_child_processes, read_peak_memory


def peak_rss_bytes(pid: int | None = None) -> int:
    """Return the peak memory use (resident set size) of a process and its running descendants.

    Shared pages, such as Ray's object store and libraries, are counted once per process. Processes that have exited are
    not counted, so call this before the worker processes stop.

    Parameters
    ----------
    pid : the process id. The default is the current process.

    Returns
    -------
    The sum of the processes' peaks in bytes, or 0 if the process does not exist.

    Examples
    --------
    >>> peak_rss_bytes() > 0
    True
    """
    return sum(map(read_peak_memory, list_process_tree(os.getpid() if pid is None else pid)))


def list_process_tree(root: int) -> set[int]:
    """Return the ids of a process and of its living descendants."""
    tree = {root}
    if root == os.getpid() and not has_child_processes():  # Scanning all processes can take longer than a short run.
        return tree
    with suppress(psutil.Error):
        tree |= {child.pid for child in psutil.Process(root).children(recursive=True)}
    return tree
