"""Run a benchmark's plain loop in a process that never imports fedsim, with PyTorch's defaults and one thread.

fedsim changes MKL's options and the memory allocator for its whole process, which would change the baseline too.
"""

from __future__ import annotations

import atexit
import os
import pickle
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple


class Answer(NamedTuple):
    """A call's result, and the CPU seconds of the process meanwhile."""

    result: Any
    cpu_s: float


class PlainProcess:
    """A process that holds one object, whose methods it calls on request."""

    def __init__(self) -> None:
        from fedsim.environment_variables import IMPORT_TIME_VARIABLES, SINGLE_THREAD_VARIABLES

        inherited = {name: value for name, value in os.environ.items() if name not in IMPORT_TIME_VARIABLES}
        ours, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", f"import {__name__} as plain; plain.serve({theirs.fileno()})"],
                cwd=Path(__file__).parents[1],
                env=inherited | SINGLE_THREAD_VARIABLES,
                pass_fds=[theirs.fileno()],
            )
        self._connection = Connection(ours.detach())

    def create(self, factory: Callable[..., Any], *arguments: Any) -> float:
        """Replace the object, and return the CPU seconds that this took."""
        return self._ask(factory, arguments).cpu_s

    def call(self, method: str, *arguments: Any) -> Answer:
        """Call a method of the object."""
        return self._ask(method, arguments)

    def close(self) -> None:
        """End the process."""
        self._connection.close()
        self._process.wait()

    def _ask(self, target: object, arguments: tuple[Any, ...]) -> Answer:
        # The connection's own pickler would pass tensors through shared memory.
        self._connection.send_bytes(pickle.dumps((target, arguments)))
        try:
            answer: Answer = self._connection.recv()
        except EOFError:
            sys.exit("the plain loop has failed; see its error above")
        return answer


@cache
def get_plain_process() -> PlainProcess:
    """Return a process that serves all of a benchmark's workloads, one after the other."""
    process = PlainProcess()
    atexit.register(process.close)
    return process


def serve(descriptor: int) -> None:
    import torch

    torch.set_num_threads(1)
    connection = Connection(descriptor)
    held = None
    with suppress(EOFError):
        while True:
            target, arguments = connection.recv()
            result = None
            if not isinstance(target, str):
                held = None  # Free it before the next is built.
            began = time.process_time()
            if isinstance(target, str):
                result = getattr(held, target)(*arguments)
            else:
                held = target(*arguments)
            seconds = time.process_time() - began
            assert "fedsim" not in sys.modules, "the plain loop has imported fedsim"
            connection.send(Answer(result, seconds))
