"""The main loop of a worker process (host): it answers the main process's calls in order and sends heartbeats.

A worker never outlives the main process (the driver). It exits when its connection closes, and it is killed when the
fork server ends, which happens as soon as the driver is gone.
"""

from __future__ import annotations

import ctypes
import os
import pickle
import signal
import sys
import threading
import time
import traceback
from multiprocessing.connection import Connection
from typing import Any

from fedsim.backends.heartbeat import HEARTBEAT_S
from fedsim.backends.host_worker import Worker as Worker
from fedsim.backends.processes.transport import SharedMemoryPacker
from fedsim.backends.shared_memory import SharedMemoryReader
from fedsim.clients import gpu, mkl
from fedsim.core import FedsimError
from fedsim.system.signals import EXIT_CODES

PR_SET_PDEATHSIG = 1


def serve(connection: Connection, heartbeat_fd: int) -> None:
    """Run a worker process: execute the calls that arrive on `connection` until the main process closes it."""
    _exit_when_parent_process_exits()
    _leave_stop_signals_to_driver()
    # A separate thread sends the heartbeats, so that a long round does not look like a frozen host.
    threading.Thread(target=_send_heartbeats, args=(heartbeat_fd,), daemon=True).start()
    packer = SharedMemoryPacker()
    reader = SharedMemoryReader()
    worker: Any = None
    while True:
        try:
            number, method, packed = pickle.loads(connection.recv_bytes())
        except (EOFError, OSError):
            return
        try:
            arguments = packed.read(reader)  # Read-only views of the driver's memory, valid until its next call.
            if method == "open":
                start, nodes, own_gpu, mkl_branch = arguments
                # Reading the plan imports the plugins, which may compute.
                mkl.fix_branch(mkl_branch)
                if own_gpu is not None:  # CUDA reads this when it initializes, which the fork server never does
                    os.environ["CUDA_VISIBLE_DEVICES"] = own_gpu
                # A separate reader keeps the data mapped for the whole run.
                worker_class, plan, data = start.read(SharedMemoryReader())
                worker = worker_class(plan, data, nodes)
                answer = None
            else:
                answer = getattr(worker, method)(*arguments)
            (reply,) = packer.write_and_forget([answer])  # The driver has copied the previous answer.
            message = pickle.dumps((number, True, reply))
            answer = None
        # Includes SystemExit from user code, because the driver is waiting for an answer.
        except BaseException as error:
            message = pickle.dumps((number, False, _make_error_picklable(error)))
        try:
            connection.send_bytes(message)
        except OSError:
            return


def _make_error_picklable(error: BaseException) -> Any:
    """Prepare a worker's exception for sending to the main process.

    A fedsim error is returned unchanged. Any other error becomes text with the end of its traceback.
    """
    error = gpu.explain_gpu_error(error) or error
    if isinstance(error, FedsimError):
        return error
    return f"{error!r}\n{''.join(traceback.format_exception(error)[-3:])}"


def _send_heartbeats(heartbeat_fd: int) -> None:
    """Write a heartbeat to the main process at regular intervals. The heartbeats stop if this process freezes."""
    while True:
        try:
            os.write(heartbeat_fd, b".")
        except BlockingIOError:
            pass  # The pipe is full because the driver is busy; it already holds enough heartbeats.
        except OSError:  # the driver is gone
            os._exit(1)
        time.sleep(HEARTBEAT_S)


def _leave_stop_signals_to_driver() -> None:
    """Ignore SIGTERM and the like, but only in this process: the user's code must be able to stop its own children."""

    def set_handlers(handler: Any) -> None:
        for number in EXIT_CODES:
            signal.signal(number, handler)
            signal.siginterrupt(number, False)

    # A handler, because a new program would inherit SIG_IGN or a signal mask.
    set_handlers(lambda *_: None)
    os.register_at_fork(after_in_child=lambda: set_handlers(signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, EXIT_CODES)


def _exit_when_parent_process_exits() -> None:
    """Ask the operating system to kill this process when its parent process ends (Linux only)."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
