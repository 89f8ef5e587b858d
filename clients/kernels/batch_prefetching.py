"""Read the next batches of a lazily loaded dataset in a background thread while the current batch trains.

The steps of a small model on the native kernel are too short to hide the reading, so that kernel reads up to 4 MiB of
batches at once instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from fedsim.clients.reproducible_numerics import create_background_thread
from fedsim.clients.training_timeout import ClientTimeoutError
from fedsim.core import Examples
from fedsim.data.example_reader import ExampleReader
from fedsim.data.lazy import ExampleError
from fedsim.plugins.randomness import holds_random_generator_lock

PREFETCH_STEPS = 2
"""The number of local steps whose batches are read in advance."""


def prefetch_batches(read: Callable[[int], Examples], count: int, reader: ExampleReader) -> Iterator[Examples]:
    """Yield the batches `read(0)` to `read(count - 1)`, and read the next ones in a background thread meanwhile.

    A process has only one set of global random generators. If both the model and the dataset are user code, each may
    draw from them. The batches are then read in the calling thread, so that the results stay reproducible.
    """
    pending: deque[Future[Examples]] = deque()
    background = create_background_thread("fedsim-prefetch")  # The thread starts with the first task.
    try:
        for step in range(count):
            if reader.uses_global_generators and holds_random_generator_lock():
                pending.clear()
                yield _read_batch_without_prefetching(read, step)
                continue
            # Nothing can overlap with the first step's read.
            ready = pending.popleft().result() if pending else _read_batch_without_prefetching(read, step)
            for later in range(step + 1 + len(pending), min(step + 1 + PREFETCH_STEPS, count)):
                pending.append(background.submit(read, later))
            yield ready
    finally:
        background.shutdown(wait=False, cancel_futures=True)


def _read_batch_without_prefetching(read: Callable[[int], Examples], step: int) -> Examples:
    try:
        return read(step)
    except ExampleError as error:
        if isinstance(error.__cause__, ClientTimeoutError):  # The deadline interrupted user code; the data are fine.
            raise error.__cause__ from None
        raise
