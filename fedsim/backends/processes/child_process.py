"""A process that executes whole runs for its parent, and saves them if the parent dies."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import current_process
from multiprocessing.connection import Connection, wait

from fedsim.backends.processes.fork_server import ForkServer


class ChildProcess:
    """A child process that a fork server starts.

    The child calls the given function `main`, and passes it a pipe to the parent process. It inherits the parent's
    environment variables, working directory and `sys.path`. If the parent dies, the child exits within `grace_s`
    seconds.
    """

    def __init__(self, server: ForkServer, main: Callable[[Connection], int | None], name: str, grace_s: float) -> None:
        # The child starts with SIGTERM blocked. If the parent dies, the child sends itself SIGTERM.
        self._server = server
        self.pid, self.connection, self._lifeline = self._server.fork(f"{__name__}:_run_worker")
        self._exit_code: int | None = None
        with suppress(OSError):  # A worker that died at once is noticed when its results are read.
            self.connection.send((name, grace_s, dict(os.environ), os.getcwd(), sys.path))
            self.connection.send(main)

    def is_running(self, after_s: float | None = 0) -> bool:
        """Return whether the worker is still running after waiting up to `after_s` seconds (None: until it exits)."""
        return self._exit_code is None and not wait([self._lifeline], after_s)

    def terminate(self) -> None:
        """Send SIGTERM to the worker process, which then saves its runs and exits."""
        self.send_signal(signal.SIGTERM)

    def stop(self, grace_s: float = 0) -> int:
        """Give the worker `grace_s` seconds to exit, then kill it. Return its exit code or negated signal number."""
        if self._exit_code is None:
            self.connection.close()
            if self.is_running(grace_s):
                self.send_signal(signal.SIGKILL)
            self._exit_code = self._server.stop_worker(self.pid)
            os.close(self._lifeline)
        return self._exit_code

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        if self.is_running():
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def _run_worker(connection: Connection, lifeline: int) -> int | None:
    """Adopt the parent's environment, working directory and module path in a new worker, then run the worker."""
    try:
        current_process().name, grace_s, environment, folder, sys.path[:] = connection.recv()
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(folder)
        main: Callable[[Connection], int | None] = connection.recv()
    except EOFError:
        return None
    threading.Thread(target=_exit_when_parent_dies, args=(lifeline, grace_s), daemon=True).start()
    return main(connection)


def _exit_when_parent_dies(lifeline: int, grace_s: float) -> None:
    """Wait until the parent process dies, then make this worker save its runs and exit within `grace_s` seconds."""
    wait([lifeline])
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(grace_s)
    os._exit(1)
