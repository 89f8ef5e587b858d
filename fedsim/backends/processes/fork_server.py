"""The fork server: a single-threaded process that imports the libraries once and forks workers on request.

It starts the hosts of `engine: processes` and the workers of a study. Forking the driver itself is unsafe, because the
driver has threads whose locks would stay held in the copy. The server starts while the driver is still importing, and
each worker then takes milliseconds. Where Python cannot fork, each worker is a new process that does its own imports.

The standard library's fork server does not fit: a process can have only one, it cannot be stopped, and a daemonic
process, such as a worker of a user's `multiprocessing.Pool`, may not use it.
"""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from pkgutil import resolve_name
from typing import NoReturn, Self

from fedsim.core import ClusterLostError
from fedsim.environment_variables import SINGLE_THREAD_VARIABLES
from fedsim.system.garbage_collection import exempting_objects_from_gc, raise_gc_threshold
from fedsim.system.shared_files import remove_abandoned_files
from fedsim.system.signals import EXIT_CODES

REQUEST = struct.Struct("=128sq")
"""A request to the fork server: a function to run in a new worker, or an empty name and the pid of a worker to stop."""
RESPONSE = struct.Struct("=q")
"""The fork server's response: the pid of the new worker, or the exit code of the stopped worker."""
EXIT_TIMEOUT_S = 2.0
"""A worker that is being ended has this long to exit by itself before it is killed."""
WORKER_MODULE = "fedsim.backends.processes.worker"
"""The module that every fork server imports in advance."""
COMMANDS_MODULE = "fedsim.backends.flower_records"
"""The module that hosts need in addition if their nodes get commands instead of tasks. It loads Flower."""
HOST_MAIN_FUNCTION = f"{WORKER_MODULE}:serve"
"""The main function of a host."""


class ForkServer:
    """Starts a fork server, which is a helper process that creates worker processes quickly by forking itself.

    The constructor does not wait for the server's imports. Call `fork` to request a worker.

    Parameters
    ----------
    preload : further modules that the server imports before it forks.
    detached : put the server and its workers in their own session, so that Ctrl-C in a terminal does not reach them.
    """

    def __init__(self, *preload: str, detached: bool = True) -> None:
        driver_end, child_end = socket.socketpair()
        call = f"_run_fork_server_loop({child_end.fileno()}, {[WORKER_MODULE, *preload]!r})"
        # A scheduler such as Slurm signals every process of a job, but the driver needs its workers to save a
        # checkpoint. The server and its workers inherit this mask, and they end when the driver does.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, EXIT_CODES)
        try:
            self._process = subprocess.Popen(
                _build_python_command_line(call),
                stdin=subprocess.DEVNULL,
                pass_fds=[child_end.fileno()],
                start_new_session=detached,
                env=os.environ | SINGLE_THREAD_VARIABLES,  # a thread in the server would be missing in its workers
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        child_end.close()  # otherwise the socket would stay open after the server has ended
        self._socket = driver_end
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def pid(self) -> int:
        """The process id of the fork server."""
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        """Whether the fork server's process is still running."""
        return self._process.poll() is None

    def fork(self, target: str = HOST_MAIN_FUNCTION) -> tuple[int, Connection, int]:
        """Start a new worker process by forking the fork server, a helper process that has already done its imports.

        `target` names the worker's main function as `module:function`. That function receives two arguments: a
        connection to the main process, and a socket for sending heartbeats.

        Returns
        -------
        The worker's pid, the connection to the worker, and the file descriptor of the heartbeat socket. This socket is
        non-blocking. When one of the two processes exits, the other reads end-of-file from the socket.

        Raises
        ------
        ClusterLostError : the fork server has ended.
        """
        driver_end, child_end = socket.socketpair()
        heartbeat, worker_heartbeat = socket.socketpair()
        # Nobody reads heartbeats while the driver is busy, and a full buffer must not stop the worker.
        heartbeat.setblocking(False)
        worker_heartbeat.setblocking(False)
        with driver_end, child_end, heartbeat, worker_heartbeat:
            pid = self._send_request(target, 0, [child_end.fileno(), worker_heartbeat.fileno()])
            return pid, Connection(driver_end.detach()), heartbeat.detach()

    def stop_worker(self, pid: int) -> int:
        """Wait briefly for a worker process to exit, then kill it. Return its exit code, or minus the signal number."""
        try:
            return self._send_request("", pid)
        except ClusterLostError:  # hosts are killed when the server ends
            return -signal.SIGKILL
        finally:
            remove_abandoned_files(pid)

    def _send_request(self, target: str, pid: int, files: Sequence[int] = ()) -> int:
        with self._lock:  # a response belongs to the last request
            try:
                socket.send_fds(self._socket, [REQUEST.pack(target.encode(), pid)], files)
                response = self._socket.recv(RESPONSE.size, socket.MSG_WAITALL)
            except OSError:
                response = b""
        if len(response) < RESPONSE.size:
            raise ClusterLostError(
                f"the helper process that starts workers (the fork server, pid {self.pid}) has ended unexpectedly"
            )
        return int(RESPONSE.unpack(response)[0])

    def close(self) -> None:
        """Kill the fork server, even in the middle of its imports.

        The worker processes that train clients end with it.
        """
        self._socket.close()
        self._process.kill()
        self._process.wait()


def _build_python_command_line(call: str) -> list[str]:
    """Return the command line that starts the fork server or a worker in a new Python process.

    `call` is the source text of a function call in this module. The new process gets the same `sys.path`.
    """
    path = [str(entry) for entry in sys.path]
    return [sys.executable, "-c", f"import sys; sys.path[:] = {path!r}; import {__name__} as server; server.{call}"]


def _run_fork_server_loop(descriptor: int, preload: Sequence[str]) -> NoReturn:
    """Run the main loop of the fork server, the helper process that starts and stops worker processes on request.

    The loop ends when the main process closes the socket on which it sends the requests.
    """
    raise_gc_threshold()
    control = socket.socket(fileno=descriptor)
    control.set_inheritable(False)
    with exempting_objects_from_gc():
        if hasattr(os, "fork"):
            for name in preload:
                import_module(name)
    with suppress(ConnectionError):
        while True:
            request, files, _, _ = socket.recv_fds(control, REQUEST.size, 2)
            if len(request) < REQUEST.size:
                break
            padded, pid = REQUEST.unpack(request)
            target = padded.rstrip(b"\0").decode()
            control.sendall(RESPONSE.pack(_start_worker(target, files, control) if target else _stop_worker(pid)))
    os._exit(0)


def _start_worker(target: str, files: Sequence[int], control: socket.socket) -> int:
    """Start a worker process from the fork server, and return its pid.

    The worker receives the given sockets: one for calls from the main process, and one for heartbeats.
    """
    if hasattr(os, "fork"):
        pid = os.fork()
        if pid == 0:
            control.close()  # otherwise the driver would not notice the end of the server
            _run_worker(target, files)
    else:
        for file in files:
            os.set_inheritable(file, True)
        pid = os.posix_spawn(
            sys.executable, _build_python_command_line(f"_run_worker({target!r}, {list(files)!r})"), os.environ
        )
    for file in files:
        os.close(file)  # otherwise the driver would not notice the end of the worker
    return pid


def _run_worker(target: str, files: Sequence[int]) -> NoReturn:
    """Run a worker's main function, and exit with the code that it returns."""
    code = 1
    try:
        raise_gc_threshold()
        for file in files:
            os.set_inheritable(file, False)
        connection = Connection(files[0])
        code = resolve_name(target)(connection, files[1]) or 0
    except SystemExit as stop:
        code = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        os._exit(code)  # not sys.exit: the server's exit handlers are not the worker's


def _stop_worker(pid: int) -> int:
    """Wait briefly for a worker process to exit, then kill it. Return its exit code, or minus the signal number."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    try:
        while True:
            exited, status = os.waitpid(pid, os.WNOHANG)
            if exited:
                return os.waitstatus_to_exitcode(status)
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGKILL)
                return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            time.sleep(0.005)
    except (ChildProcessError, ProcessLookupError):
        return 0  # already collected
