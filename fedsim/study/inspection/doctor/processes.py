"""Run a check in a process of its own, so that a crash or a hang becomes a line of the report."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import TypeVar, cast

from fedsim.core import FedsimError
from fedsim.study.execution.forking import WorkerProcess
from fedsim.study.inspection.doctor.report import describe_error
from fedsim.system.signals import Stopped, get_stop_signals

T = TypeVar("T")

TIMEOUT_S = 600.0
"""The time limit of a check. Starting Python on a network file system can take minutes."""
EXIT_TIMEOUT_S = 15.0


def attempt(function: Callable[[], T]) -> T | str:
    """Return a function's result, or its error as text."""
    try:
        return function()
    except Exception as error:
        return describe_error(error)


def attempt_in_process(function: Callable[[], T], gpu: int | None = None) -> T | str:
    """Call `attempt` in a new process. If `gpu` is given, it sees only that one of this process's GPUs."""
    try:
        worker = WorkerProcess(partial(_answer, function, gpu), "fedsim-doctor", EXIT_TIMEOUT_S)
    except FedsimError as error:
        return f"{error}; a package probably cannot be imported, and the error output names it"
    try:
        if not worker.connection.poll(TIMEOUT_S):
            return f"no result after {TIMEOUT_S:g} s"
        return cast("T | str", worker.connection.recv())
    except (EOFError, ConnectionError):
        code = worker.stop(EXIT_TIMEOUT_S)
        return f"the process crashed: {signal.strsignal(-code) if code < 0 else f'exit code {code}'}"
    finally:
        worker.terminate()
        worker.stop(EXIT_TIMEOUT_S)


def _answer(function: Callable[[], object], gpu: int | None, connection: Connection) -> None:
    if gpu is not None:
        listed = os.environ.get("CUDA_VISIBLE_DEVICES")
        os.environ["CUDA_VISIBLE_DEVICES"] = str(gpu) if listed is None else listed.split(",")[gpu].strip()
    with suppress(Stopped, ConnectionError), get_stop_signals().install_handlers():
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        connection.send(attempt(function))
