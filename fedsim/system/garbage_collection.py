"""Python's collector in processes that are ours alone; a program that imports fedsim keeps its own settings.

torch and the other libraries are some 400,000 objects that live as long as the process. To search them for cycles
again and again takes a quarter of a start, and to take them apart at the end as long once more.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from fedsim.system.portable import writes_files

YOUNG = 10_000
"""New objects between two collections; Python's own number is 700, and 2,000 from 3.13 on."""


def collect_seldom() -> None:
    """Have cycles looked for less often; what is in none is freed at once, as ever."""
    gc.set_threshold(YOUNG)


@contextmanager
def lasting() -> Iterator[None]:
    """Load what lives as long as the process: it is searched for cycles neither meanwhile nor later.

    A forked child then does not touch, and so copy, its pages either.
    """
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if collecting:
            gc.enable()


class Litter:
    """Bytes that were let go of in cycles. The collector counts objects, and leaves a few large arrays for long."""

    def __init__(self) -> None:
        self.nbytes = 0

    def clear_above(self, most: int) -> None:
        """Collect, where there is more than `most`; that takes a tenth of a second."""
        if self.nbytes > most:
            gc.collect()
            self.nbytes = 0


def leave_to_the_system() -> None:
    """Spare a process that is about to end its last collections.

    Not where a file is still open for writing: a user's code may count on these to flush it. Otherwise what is
    still in a cycle gets no `__del__`, which Python does not promise either; `atexit` and `weakref.finalize` run.
    """
    if not writes_files():
        gc.freeze()
