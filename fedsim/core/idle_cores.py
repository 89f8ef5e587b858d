"""Let the driver use the cores of its hosts, which wait while it steps, for passes over long vectors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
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
    remaining = iter(range(len(blocks)))
    results: dict[int, T] = {}

    # Each thread takes the next block, so that a core that is busy after all delays little.
    def run() -> None:
        with np.errstate(**errors):
            for position in remaining:
                results[position] = function(blocks[position])

    futures: list[Future[None]] = []
    # Once the main thread has ended, an executor takes no more work.
    with suppress(RuntimeError):
        futures.extend(helpers.submit(run) for _ in range(threads - 1))
    try:
        run()
    finally:
        finished, _ = wait([future for future in futures if not future.cancel()])
    for future in finished:
        future.result()
    return [results[position] for position in range(len(blocks))]
