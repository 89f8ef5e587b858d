"""Tune Python's garbage collector in fedsim's own processes. A program that imports fedsim keeps its settings.

PyTorch and the other libraries create about 400,000 objects that live as long as the process. Searching them for
reference cycles takes a quarter of the start-up time, and freeing them at exit takes as long again.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from fedsim.system.process_resources import has_files_open_for_writing, release_freed_memory

COLLECTION_THRESHOLD = 10_000
"""The number of new objects between two collections. Python's default is 700, or 2,000 from version 3.13."""


def raise_gc_threshold() -> None:
    """Make Python's garbage collector run less often. Objects outside reference cycles are still freed immediately."""
    gc.set_threshold(COLLECTION_THRESHOLD)


@contextmanager
def exempting_objects_from_gc() -> Iterator[None]:
    """Pause garbage collection inside a `with` block, and then exempt all existing objects from future collections.

    Use it around the imports of a process that will fork, to save memory. A garbage collection writes to the objects
    that it examines, so each child process would otherwise get its own copy of their memory pages.
    """
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if collecting:
            gc.enable()


def importing_libraries() -> AbstractContextManager[None]:
    """Exempt the objects of a command's imports from collections, unless the command runs inside another program."""
    is_own_process = gc.get_threshold()[0] == COLLECTION_THRESHOLD and "torch" not in sys.modules
    return exempting_objects_from_gc() if is_own_process else nullcontext()


class UncollectedBytesCounter:
    """Counts the bytes of discarded objects that only the garbage collector can free, to decide when to run it."""

    def __init__(self) -> None:
        self.nbytes = 0

    def collect_if_above_byte_limit(self, max_bytes: int) -> None:
        """Run Python's garbage collector if discarded objects hold more than `max_bytes`.

        A collection takes about 0.1 s.
        """
        if self.nbytes > max_bytes:
            gc.collect()
            release_freed_memory()
            self.nbytes = 0


FINISHED_RUNS = UncollectedBytesCounter()
"""A run's parts refer to each other, as do those of `torch.fx` and often a user's. Python counts objects and not bytes,
so it would keep the data of many finished runs."""
MAX_UNCOLLECTED_BYTES = 64 << 20
"""Finished runs may hold so much RAM, because a collection takes longer than a small run."""


def free_finished_runs() -> None:
    """Free the memory of the runs that have ended, unless it is little."""
    FINISHED_RUNS.collect_if_above_byte_limit(MAX_UNCOLLECTED_BYTES)


@contextmanager
def freeing_finished_runs() -> Iterator[None]:
    """Free the runs that end inside the block. An error still refers to its run, so the next block frees that one."""
    free_finished_runs()
    yield
    free_finished_runs()


def skip_garbage_collection_at_exit() -> None:
    """Skip Python's final garbage collections, so that a process that is about to exit ends sooner.

    Objects in reference cycles then get no `__del__` call at exit, which Python does not guarantee anyway. Callbacks
    registered with `atexit` or `weakref.finalize` still run.

    This function does nothing while a file is open for writing, because the file may be flushed only when it is
    garbage collected.
    """
    if not has_files_open_for_writing():
        gc.freeze()
