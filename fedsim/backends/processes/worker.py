"""The main loop of a host process: it answers the driver's calls in order and sends heartbeats.

A host never outlives the driver. It exits when its connection closes, and it is killed when the fork server ends,
which happens as soon as the driver is gone.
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
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any, ClassVar

from fedsim.backends.heartbeat import HEARTBEAT_S
from fedsim.backends.host_factory import create_host
from fedsim.backends.processes.transport import PackedValue, Packer
from fedsim.backends.shared_memory import SharedMemoryReader
from fedsim.clients import gpu
from fedsim.core import FedsimError
from fedsim.core.errors import HostLostError

PR_SET_PDEATHSIG = 1
KEPT_PHASES = 2
"""The number of gossip phases whose models stay in shared memory. Other hosts may still read the previous phase."""


class Worker:
    """The object in a host process whose public methods the driver calls."""

    host_type: ClassVar[Callable[..., Any]] = staticmethod(create_host)

    def __init__(self, plan: Any, data: Any, nodes: Sequence[int]) -> None:
        self.host = self.host_type(plan, data, nodes)
        self._published: deque[Packer] = deque()

    def report_startup(self) -> str:
        """Describe this host's training kernel."""
        training: str = self.host.trainer.describe()
        return training

    def get_gpu_name(self) -> str:
        """Return the model name of this host's GPU."""
        return gpu.get_gpu_name()

    def handle_all(
        self, calls: Sequence[Any], published: Sequence[PackedValue]
    ) -> tuple[list[Any], float, list[PackedValue]]:
        """Handle a round's calls. Models for other hosts stay in shared memory; the driver gets only their location."""
        try:
            # A new reader for each phase, because the next publications lie in other memory.
            received = [packed.read(SharedMemoryReader()) for packed in published]
        except (OSError, ValueError) as gone:
            raise HostLostError(f"cannot read the models of another host, which was lost ({gone})") from gone
        replies, seconds, offers = self.host.handle_all(calls, received)
        if not offers:
            return replies, seconds, []
        self._published.append(Packer())
        while len(self._published) > KEPT_PHASES:
            self._published.popleft().close()
        return replies, seconds, list(self._published[-1].write([offers]))

    def train_single_client(self, node: int, content: Any, client: int) -> None:
        """Train one client of a task as a trial, to find out whether it crashes the host."""
        self.host.train_single_client(node, content, client)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of this host's nodes."""
        found: dict[int, Any] = self.host.call_nodes(method, arguments)
        return found


def serve(connection: Connection, pulse: int) -> None:
    """Answer calls until the driver ends the connection."""
    _end_with_parent()
    # A separate thread sends the heartbeats, so that a long round does not look like a frozen host.
    threading.Thread(target=_send_heartbeats, args=(pulse,), daemon=True).start()
    packer, reader = Packer(), SharedMemoryReader()
    worker: Any = None
    while True:
        try:
            number, method, packed = pickle.loads(connection.recv_bytes())
        except (EOFError, OSError):
            return
        try:
            given = packed.read(reader)  # Read-only views of the driver's memory, valid until its next call.
            if method == "open":
                start, nodes, own_gpu = given
                if own_gpu is not None:  # CUDA reads this when it initializes, which the fork server never does
                    os.environ["CUDA_VISIBLE_DEVICES"] = own_gpu
                # A separate reader keeps the data mapped for the whole run.
                kind, plan, data = start.read(SharedMemoryReader())
                worker, answer = kind(plan, data, nodes), None
            else:
                answer = getattr(worker, method)(*given)
            (reply,) = packer.write([answer])  # This overwrites the previous reply, which the driver no longer needs.
            message = pickle.dumps((number, True, reply))
        # Includes SystemExit from user code, because the driver is waiting for an answer.
        except BaseException as error:
            message = pickle.dumps((number, False, _make_error_picklable(error)))
        try:
            connection.send_bytes(message)
        except OSError:
            return


def _make_error_picklable(error: BaseException) -> Any:
    """Return a fedsim error unchanged, and any other error as text with the end of its traceback."""
    error = gpu.explain_gpu_error(error) or error
    if isinstance(error, FedsimError):
        return error
    return f"{error!r}\n{''.join(traceback.format_exception(error)[-3:])}"


def _send_heartbeats(pulse: int) -> None:
    """Send heartbeats forever. They stop if the process freezes."""
    while True:
        try:
            os.write(pulse, b".")
        except BlockingIOError:
            pass  # The pipe is full because the driver is busy; it already holds enough heartbeats.
        except OSError:  # the driver is gone
            os._exit(1)
        time.sleep(HEARTBEAT_S)


def _end_with_parent() -> None:
    """Ask the kernel to kill this process when its parent ends (Linux only)."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
