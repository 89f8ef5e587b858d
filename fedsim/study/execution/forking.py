"""Start and stop the worker processes that execute the runs of a comparison or sweep, and choose their number.

All studies of a process share one fork server. It stays in the terminal's process group, so that Ctrl-Z also suspends
the workers, but it blocks the signals that end a program: the study decides when its workers stop.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection

from fedsim.backends.processes.child_process import ChildProcess
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.system.process_resources import count_usable_cores

MIN_ROUNDS_FOR_WORKERS = 1000
"""A study with at least this many rounds in total gains more from worker processes than they take to start."""
MIN_SECONDS_FOR_WORKERS = 10.0
"""Worker processes also pay off from this many seconds of training, in studies with few but slow rounds."""
MIN_SEEDS_FOR_PRESTART = 10
"""From this many seeds on, workers are started early: two strategies of fifty rounds then need worker processes."""
PRELOAD_MODULE = "fedsim.study.execution.worker_imports"
"""The module that the fork server imports in advance, so that workers start quickly."""

_servers: dict[int, ForkServer] = {}
"""The fork server by the pid of its owner: a forked copy of this process must start its own."""


def count_worker_processes(requested: int | None, rounds: int, *, trains_in_process: bool) -> int:
    """Return how many worker processes should execute the runs of a comparison or sweep.

    Parameters
    ----------
    requested : the number of processes that the user asked for. If it is None, fedsim chooses the number.
    rounds : the total number of rounds of all runs.
    trains_in_process : False if each run starts its own processes to train clients. fedsim then chooses to execute one
        run at a time.
    """
    if requested is not None:
        return requested
    return count_usable_cores() if trains_in_process and rounds >= MIN_ROUNDS_FOR_WORKERS else 1


def start_fork_server() -> ForkServer:
    """Return the fork server that creates a study's workers. Start it if necessary, without waiting for its imports."""
    server = _servers.get(os.getpid())
    if server is None or not server.is_alive:
        _stop_fork_server()
        server = _servers[os.getpid()] = ForkServer(PRELOAD_MODULE, detached=False)
    return server


@atexit.register
def _stop_fork_server() -> None:
    if (server := _servers.pop(os.getpid(), None)) is not None:
        server.close()


@contextmanager
def prestart_fork_server(seeds: str | None, requested: int | None) -> Iterator[None]:
    """Start the helper process that forks a study's workers, so that it is ready by the time the scenario has loaded.

    The helper does not start if `--seeds` asks for too few to need workers. It is stopped if the `with` block raises an
    exception, for example because the scenario is invalid.
    """
    may_be_large = seeds is None or (seeds.isdecimal() and int(seeds) >= MIN_SEEDS_FOR_PRESTART)
    early = os.getpid() not in _servers and may_be_large
    if early and count_worker_processes(requested, MIN_ROUNDS_FOR_WORKERS, trains_in_process=True) > 1:
        start_fork_server()
    try:
        yield
    except BaseException:
        if early:
            # A running fork server would keep the command's output pipes open.
            _stop_fork_server()
        raise


class WorkerProcess(ChildProcess):
    """A child of the studies' fork server, which executes runs of a comparison or sweep."""

    def __init__(self, main: Callable[[Connection], int | None], name: str, grace_s: float) -> None:
        super().__init__(start_fork_server(), main, name, grace_s)
