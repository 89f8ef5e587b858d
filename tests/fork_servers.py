"""One fork server for all tests of a process, so that no host, study worker or command spends seconds on imports."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection
from pkgutil import resolve_name
from typing import Any

from fedsim.backends.processes.fork_server import COMMANDS_MODULE, HOST_MAIN_FUNCTION, ForkServer
from fedsim.environment_variables import SINGLE_THREAD_VARIABLES
from fedsim.study.execution.forking import PRELOAD_MODULE
from fedsim.system.signals import EXIT_CODES

PRELOADED = (
    *(__name__, COMMANDS_MODULE, PRELOAD_MODULE, "fedsim.api", "fedsim.cli", "fedsim.backends.flower.app_run"),
    *("fedsim.scenario.checks.strategy.corrections", "flwr.serverapp.strategy", "pandas", "sqlite3"),
    *("fedsim.analysis.report_imports", "fedsim.engine.gossip.loop", "fedsim.data.reading.table_checks"),
    "torch._dynamo",  # Every optimizer of `torch.optim` imports it.
)


class SharedForkServer(ForkServer):
    """Outlives the runs that use it. Its workers get the current test's folder, environment and module search path."""

    def __init__(self) -> None:
        super().__init__(*PRELOADED)
        self.targets: dict[int, str] = {}
        """The main function of each worker that the current test has started, by its pid."""

    def __exit__(self, *_: object) -> None:
        """Keep running for the next run."""

    def fork(self, target: str = HOST_MAIN_FUNCTION) -> tuple[int, Connection, int]:
        pid, connection, heartbeat = super().fork(f"{__name__}:run_worker")
        self.targets[pid] = target
        connection.send((target, os.getcwd(), os.environ | SINGLE_THREAD_VARIABLES, sys.path))
        return pid, connection, heartbeat


_servers: list[SharedForkServer] = []


def get_shared_server(*_: object, **__: object) -> SharedForkServer:
    """Return the server, and start it if it is not running. It can replace the class `ForkServer`."""
    if not _servers or not _servers[-1].is_alive:
        _servers.append(SharedForkServer())
        atexit.register(_servers[-1].close)
    return _servers[-1]


def forget_workers() -> None:
    """Keep a test from taking the workers of an earlier one for its own."""
    for server in _servers:
        server.targets.clear()


def call_in_process(function: Callable[..., int], *arguments: Any) -> int:
    """Call a module's function in a new process. Return its exit code, or minus the signal that ended it."""
    server = get_shared_server()
    pid, connection, heartbeat = server.fork(f"{__name__}:run_function")
    try:
        with connection:
            connection.send((function, arguments))
            connection.poll(None)
    finally:
        os.close(heartbeat)
        code = server.stop_worker(pid)
    return code


def run_worker(connection: Connection, heartbeat: int) -> int | None:
    target, folder, environment, sys.path[:] = connection.recv()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    return resolve_name(target)(connection, heartbeat)


def run_function(connection: Connection, _: int) -> int:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, EXIT_CODES)
    function, arguments = connection.recv()
    return function(*arguments)
