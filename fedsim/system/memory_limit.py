"""How much memory this process may use, and how to recognize a failed allocation."""

from __future__ import annotations

import os
from collections.abc import Iterator

from fedsim.system import cgroup, process_resources


def find_memory_limit() -> tuple[int, str]:
    """Return the tightest limit on the memory of this process in bytes, and the name of that limit."""
    return min(_collect_memory_limits())


def _collect_memory_limits() -> Iterator[tuple[int, str]]:
    yield os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), "the memory of this machine"
    for command, size in process_resources.read_memory_ulimits().items():
        yield size, f"the limit set by `{command}`"
    if (limit := cgroup.read_memory_limit(process_resources.PROC)) is not None:
        yield limit, "the limit of the container or job"


def is_allocation_error(error: BaseException) -> bool:
    """Return whether an error means that Python, NumPy or PyTorch could not allocate main memory.

    >>> is_allocation_error(MemoryError()), is_allocation_error(RuntimeError("shapes do not match"))
    (True, False)
    """
    # PyTorch's CPU allocator raises a plain RuntimeError.
    signs = ("DefaultCPUAllocator", "std::bad_alloc")
    return isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and any(s in str(error) for s in signs))


def describe_allocation_error() -> str:
    """Return the out-of-memory message for the user, with the memory limit and the settings that reduce memory use."""
    limit, name = find_memory_limit()
    return (
        f"out of memory: this process may use at most {limit:,} bytes ({name}); "
        "use a smaller model, client.batch_size or client.lane, or provide more memory"
    )
