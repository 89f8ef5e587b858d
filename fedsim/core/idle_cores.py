"""Let the driver use the cores of its hosts, which wait while it steps, for passes over long vectors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import pairwise
from typing import TypeVar

import numpy as np

T = TypeVar("T")

MAX_THREADS = 4
"""The threads compete for the memory's bandwidth and for the interpreter's lock."""
MIN_BLOCKS_PER_THREAD = 6
"""Waking a thread pays off if it reads so many blocks of about half a megabyte."""
_lent: ContextVar[tuple[int, ThreadPoolExecutor | None]] = ContextVar("lent", default=(1, None))


@contextmanager
def using_idle_cores(cores: int) -> Iterator[None]:
    """Let this thread's calls of `map_on_idle_cores` use so many cores."""
    with ThreadPoolExecutor(MAX_THREADS - 1, "fedsim-blocks") as helpers:
        token = _lent.set((min(cores, MAX_THREADS), helpers))
        try:
            yield
        finally:
            _lent.reset(token)


def map_on_idle_cores(function: Callable[[slice], T], blocks: Sequence[slice], vectors: int = 1) -> list[T]:
    """Return the function's result for each block, in order. It reads that block of so many `vectors`."""
    cores, helpers = _lent.get()
    threads = min(cores, len(blocks), vectors * len(blocks) // MIN_BLOCKS_PER_THREAD)
    if helpers is None or threads < 2:
        return list(map(function, blocks))
    errors = np.geterr()

    def run(start: int, stop: int) -> list[T]:
        with np.errstate(**errors):
            return list(map(function, blocks[start:stop]))

    own, *others = pairwise(len(blocks) * thread // threads for thread in range(threads + 1))
    futures = [helpers.submit(run, *share) for share in others]
    try:
        return run(*own) + [result for future in futures for result in future.result()]
    finally:
        wait(futures)
