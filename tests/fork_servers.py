"""A fork server that many runs share, so that each run does not spend seconds on importing PyTorch."""

from __future__ import annotations

import os
import sys
from multiprocessing.connection import Connection
from pkgutil import resolve_name

from fedsim.backends.processes.fork_server import HOST_MAIN_FUNCTION, ForkServer
from fedsim.environment_variables import SINGLE_THREAD_VARIABLES


class SharedForkServer(ForkServer):
    """Outlives the runs that use it. Its workers get the current test's folder, environment and module search path."""

    def __exit__(self, *_: object) -> None:
        """Keep running for the next run."""

    def fork(self, target: str = HOST_MAIN_FUNCTION) -> tuple[int, Connection, int]:
        pid, connection, heartbeat = super().fork(f"{__name__}:run_worker")
        connection.send((target, os.getcwd(), os.environ | SINGLE_THREAD_VARIABLES, sys.path))
        return pid, connection, heartbeat


def run_worker(connection: Connection, heartbeat: int) -> int | None:
    target, folder, environment, sys.path[:] = connection.recv()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    return resolve_name(target)(connection, heartbeat)
