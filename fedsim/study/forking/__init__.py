"""How many worker processes a study has, and their clean parent, which loads once what all of them need.

The parent is Python's own fork server: it holds no thread, and a worker is there within milliseconds. It may be started
while the study itself still loads. Where the system cannot fork, each worker is a fresh process.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import forkserver, get_all_start_methods, get_context, resource_tracker
from multiprocessing.context import ForkServerContext, SpawnContext

from fedsim.system.portable import cores_here
from fedsim.variables import ONE_THREAD

WORTH = 1000
"""Rounds of all runs together from which more processes save more than their start takes, however light each is."""
WORTH_S = 10.0
"""The same of fewer rounds, in seconds of training."""
MANY_SEEDS = 10
"""Two lines of fifty rounds come to `WORTH` with so many."""
LOADED = ["fedsim.study.forking.parent"]
"""What workers need."""
LEFT_TO_PARENT = (signal.SIGINT, signal.SIGHUP)
"""What reaches all processes of a terminal; workers leave it to who drives them."""


def processes(asked: int | None, rounds: int, *, own: bool) -> int:
    """Return on how many processes runs of so many `rounds` together go on, when nobody `asked` for a number.

    `own` says that each trains in the process that drives it; other runs have processes of their own.
    """
    if asked is not None:
        return asked
    return cores_here() if own and rounds >= WORTH else 1


def context() -> ForkServerContext | SpawnContext:
    """Return what makes workers."""
    if "forkserver" not in get_all_start_methods():
        return get_context("spawn")
    start()
    return get_context("forkserver")


def start() -> None:
    """Start the parent where there is none, without waiting for it."""
    if "forkserver" not in get_all_start_methods():
        return
    forkserver.set_forkserver_preload(LOADED)
    before = dict(os.environ)
    os.environ.update(ONE_THREAD)  # a thread in the parent would be missing in its children
    try:
        resource_tracker.ensure_running()  # first: its start lets signals through again
        # it and its children inherit the mask; who ends it loses the workers, so that nothing but our own end does
        with blocked(*LEFT_TO_PARENT, signal.SIGTERM):
            forkserver.ensure_running()
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextmanager
def ahead(seeds: str, asked: int | None) -> Iterator[None]:
    """Have the parent load while a scenario is read, where so many `seeds` are worth workers with next to any.

    When the scenario is refused the parent is ended: it would load on, and keep the command's pipes open meanwhile.
    """
    before = _parent()
    if seeds.isdecimal() and int(seeds) >= MANY_SEEDS and processes(asked, WORTH, own=True) > 1:
        start()
    try:
        yield
    except BaseException:
        begun = _parent()
        if begun is not None and begun != before:
            os.kill(begun, signal.SIGKILL)
        raise


def _parent() -> int | None:
    """Return the number of the parent, where one was started; multiprocessing has no public word for it."""
    return getattr(getattr(forkserver, "_forkserver", None), "_forkserver_pid", None)


@contextmanager
def blocked(*numbers: signal.Signals) -> Iterator[None]:
    """Keep signals waiting."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
