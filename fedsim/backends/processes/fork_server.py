"""A clean parent for host processes: it has loaded what hosts need, holds no thread, and forks one whenever asked.

To fork the driver itself would be quicker still, and wrong: it has threads by then, whose locks nobody would release in
the copy. The parent starts while the driver itself loads, so that on two cores it costs hardly a moment; each host
after that, also one in the place of another, is there within milliseconds. Where Python cannot fork, the parent
loads nothing, and each host is a fresh process that loads what it needs.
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
from collections.abc import Sequence
from importlib import import_module
from multiprocessing.connection import Connection
from types import TracebackType
from typing import NoReturn, Self

from fedsim.core import ClusterLostError
from fedsim.system.garbage_collection import collect_seldom, lasting
from fedsim.variables import ONE_THREAD

REQUEST = struct.Struct("=8sq")
"""What is asked and answered: a word, and a process or how it ended."""
FORK, END = b"fork", b"end"
ENDING_S = 2.0
"""A process whose connection broke ends by itself within this time, or it is killed."""
LOADED = "fedsim.backends.processes.worker"
"""What hosts need, loaded once for all of them."""
GOSSIP = "fedsim.backends.gossip_host"
"""What hosts of gossip need besides."""
COMMAND, HOST = (sys.executable, "-m", "fedsim.backends.processes.fork_server"), "host"
"""What starts the parent, and the word after it that starts a host instead."""


class Zygote:
    """The driver's side: starts the parent at once, without waiting for it, and asks it for hosts.

    `also` names modules that it loads besides what all hosts need.
    """

    def __init__(self, *also: str) -> None:
        here, there = socket.socketpair()
        command = [*COMMAND, str(there.fileno()), *also]
        # a session of its own, so that Ctrl-C in a terminal does not reach it
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            pass_fds=[there.fileno()],
            start_new_session=True,
            env=os.environ | ONE_THREAD,
        )
        there.close()  # or the parent's end would not be seen here: the socket would stay open
        self._socket = here
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    @property
    def alive(self) -> bool:
        """Whether it can be asked."""
        return self._process.poll() is None

    def fork(self) -> tuple[int, Connection, int]:
        """Return a new host process: its number, the connection to it, and the pipe of its pulse.

        Raises
        ------
        ClusterLostError : the parent has ended.
        """
        here, there = socket.socketpair()
        pulse, beating = os.pipe()
        # while the driver is busy nobody reads the pulse; a full pipe must not stop the host
        os.set_blocking(pulse, False)
        os.set_blocking(beating, False)
        try:
            process = self._ask(FORK, 0, [there.fileno(), beating])
        finally:
            there.close()
            os.close(beating)
        return process, Connection(here.detach()), pulse

    def end(self, process: int) -> int:
        """Make sure that a host process has ended; return its exit code, or minus the signal that ended it."""
        try:
            return self._ask(END, process)
        except ClusterLostError:  # its children have ended with it
            return -signal.SIGKILL

    def _ask(self, word: bytes, number: int, files: list[int] | None = None) -> int:
        with self._lock:  # an answer has no name: it belongs to the last question
            try:
                socket.send_fds(self._socket, [REQUEST.pack(word, number)], files or [])
                answer = self._socket.recv(REQUEST.size, socket.MSG_WAITALL)
            except OSError:
                answer = b""
        if len(answer) < REQUEST.size:
            raise ClusterLostError(f"the parent of the hosts (process {self._process.pid}) has ended")
        _, found = REQUEST.unpack(answer)
        return int(found)

    def close(self) -> None:
        """End it, and with it every host process."""
        self._socket.close()  # the parent reads the end of it, and ends itself
        self._process.wait()


def _serve(control: socket.socket) -> None:
    """The parent's side: fork and end hosts, until the driver is gone."""
    while True:
        request, files, _, _ = socket.recv_fds(control, REQUEST.size, 2)
        if len(request) < REQUEST.size:
            return
        word, number = REQUEST.unpack(request)
        if word.rstrip(b"\0") == FORK:
            number = _forked(control, files) if hasattr(os, "fork") else _spawned(files)
            for file in files:
                os.close(file)  # or the driver would not see the host's end
        else:
            number = _ended(number)
        control.sendall(REQUEST.pack(word, number))


def _forked(control: socket.socket, files: Sequence[int]) -> int:
    """Return the number of a new host, a copy of this process; `files` are its connection and its pulse."""
    number = os.fork()
    if number == 0:
        control.close()  # held open here, it would hide the parent's end from the driver
        _host(files)
    return number


def _spawned(files: Sequence[int]) -> int:
    """Return the number of a new host, a fresh process."""
    for file in files:
        os.set_inheritable(file, True)
    return os.posix_spawn(sys.executable, [*COMMAND, HOST, *map(str, files)], os.environ)


def _host(files: Sequence[int]) -> NoReturn:
    from fedsim.backends.processes.worker import serve

    serve(Connection(files[0]), files[1])
    os._exit(0)  # not sys.exit: what the parent would tidy up at its end is not the host's


def _ended(process: int) -> int:
    """Wait a moment for a child to end, then kill it; return its exit code or minus its signal."""
    until = time.monotonic() + ENDING_S
    try:
        while True:
            found, status = os.waitpid(process, os.WNOHANG)
            if found:
                return os.waitstatus_to_exitcode(status)
            if time.monotonic() > until:
                os.kill(process, signal.SIGKILL)
                return os.waitstatus_to_exitcode(os.waitpid(process, 0)[1])
            time.sleep(0.005)
    except (ChildProcessError, ProcessLookupError):
        return 0  # it was waited for already


def _main() -> None:
    collect_seldom()
    if sys.argv[1] == HOST:
        _host([int(file) for file in sys.argv[2:]])
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    with lasting():
        for name in (LOADED, *sys.argv[2:]) if hasattr(os, "fork") else ():
            import_module(name)
    _serve(control)
    os._exit(0)


if __name__ == "__main__":
    _main()
