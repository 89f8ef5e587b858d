"""The inside of a host process: a host of some type, which answers one call after the other, and a pulse.

A host dies with the driver: its connection ends, or its parent, which ends at once when the driver is gone.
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

from fedsim.backends.host import PULSE_S
from fedsim.backends.host_factory import create_host
from fedsim.backends.processes.transport import Packed, Packer
from fedsim.backends.shared_memory import Reader
from fedsim.clients import gpu
from fedsim.core import FedsimError
from fedsim.core.errors import HostLostError

PR_SET_PDEATHSIG = 1
KEPT_PHASES = 2
"""Publications that stay in shared memory: the last one, and the one before, which others may still be reading."""


class Worker:
    """What a host process answers: its public methods are the calls."""

    host_type: ClassVar[Callable[..., Any]] = staticmethod(create_host)

    def __init__(self, plan: Any, data: Any, nodes: Sequence[int]) -> None:
        self.host = self.host_type(plan, data, nodes)
        self._published: deque[Packer] = deque()

    def ready(self) -> str:
        """Return how this host trains."""
        training: str = self.host.trainer.describe()
        return training

    def gpu_name(self) -> str:
        """Return the model name of this host's GPU."""
        return gpu.name()

    def handle_all(self, calls: Sequence[Any], published: Sequence[Packed]) -> tuple[list[Any], float, list[Packed]]:
        """Answer a round's calls. Publications stay in shared memory, and the driver gets only their location."""
        try:
            # A new reader for each phase, because the next publications lie in other memory.
            received = [packed.read(Reader()) for packed in published]
        except (OSError, ValueError) as gone:
            raise HostLostError(f"the models that a lost host had published are gone ({gone})") from gone
        replies, seconds, offers = self.host.handle_all(calls, received)
        if not offers:
            return replies, seconds, []
        self._published.append(Packer())
        while len(self._published) > KEPT_PHASES:
            self._published.popleft().close()
        return replies, seconds, list(self._published[-1].write([offers]))

    def alone(self, node: int, content: Any, client: int) -> None:
        """Train one client of a task by itself, to find out whether it brings its host down."""
        self.host.alone(node, content, client)

    def each(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of this host's nodes."""
        found: dict[int, Any] = self.host.each(method, arguments)
        return found


def serve(connection: Connection, pulse: int) -> None:
    """Answer calls until the driver ends the connection."""
    _end_with_parent()
    # beside the training, so that a long round is not taken for a frozen host
    threading.Thread(target=_beat, args=(pulse,), daemon=True).start()
    packer, reader = Packer(), Reader()
    worker: Any = None
    while True:
        try:
            number, method, packed = pickle.loads(connection.recv_bytes())
        except (EOFError, OSError):
            return
        try:
            given = packed.read(reader)  # views of the driver's memory: read-only, and good until its next call
            if method == "open":
                start, nodes, own_gpu = given
                if own_gpu is not None:  # CUDA reads this when it initializes, which the fork server never does
                    os.environ["CUDA_VISIBLE_DEVICES"] = own_gpu
                kind, plan, data = start.read(Reader())  # a reader of its own: data stay mapped for good
                worker, answer = kind(plan, data, nodes), None
            else:
                answer = getattr(worker, method)(*given)
            (reply,) = packer.write([answer])  # over the last reply, which the driver has done with
            told = pickle.dumps((number, True, reply))
        except BaseException as error:  # SystemExit too, from a client's code: the driver waits for an answer
            told = pickle.dumps((number, False, _picklable(error)))
        try:
            connection.send_bytes(told)
        except OSError:
            return


def _picklable(error: BaseException) -> Any:
    """Return an error of ours as it is, and any other as text with its last lines."""
    error = gpu.explain(error) or error
    if isinstance(error, FedsimError):
        return error
    return f"{error!r}\n{''.join(traceback.format_exception(error)[-3:])}"


def _beat(pulse: int) -> None:
    """Give a sign of life now and then; a frozen process cannot."""
    while True:
        try:
            os.write(pulse, b".")
        except BlockingIOError:
            pass  # the pipe is full, as the driver is busy: it has signs enough
        except OSError:  # the driver is gone
            os._exit(1)
        time.sleep(PULSE_S)


def _end_with_parent() -> None:
    """Have the system kill this process when its parent ends, where it can do that."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
