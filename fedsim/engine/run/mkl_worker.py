"""Work on a stored run with the branch of MKL that it began with, in a worker process if this one has another.

A process that has no branch yet also uses a worker where it can, so that its new runs keep the widest branch.
"""

from __future__ import annotations

import io
import logging
import pickle
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, redirect_stdout, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from rich.console import Console

from fedsim.backends.processes.child_process import ChildProcess
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.clients import mkl
from fedsim.core import ClusterLostError, FedsimError
from fedsim.metrics.registration import BUILT_IN, SHARED
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.console import ConsoleSink
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.previous_run import read_previous_run
from fedsim.scenario.loading import use_python_objects_as_plugins
from fedsim.scenario.raw_scenario import Overrides
from fedsim.system.signals import EXIT_CODES, Stopped, StopSignals, get_stop_signals

T = TypeVar("T")

SAVE_TIMEOUT_S = 30.0
"""How long the worker may take to save its run when this process has gone."""


def adopt_stored_branch(folder: Path) -> MklBranches:
    """Give this process a stored run's branch, unless it has one. Call this before the run's plugins are imported."""
    branches = MklBranches.read(folder)
    if branches.driver is not None:
        mkl.fix_branch(branches.driver)
    return branches


def explain_missed_branch(branches: MklBranches) -> list[str]:
    """Return a warning if this process works on a stored run with another branch, although the machine has its own."""
    if not mkl.needs_other_process(branches.driver):
        return []
    return [
        f"the run began with MKL's branch {branches.driver}, but this process has {mkl.fix_branch()} and cannot pass "
        "the run to a worker process, so the last digits may differ; to keep them, start a new Python process, and "
        "work on this run first"
    ]


def call_in_worker(
    folder: Path,
    function: Callable[..., T],
    *,
    objects: Overrides = (),
    sinks: Sequence[Sink] = (),
    note: Callable[[str], None] | None = None,
    signals: StopSignals | None = None,
) -> T | None:
    """Return a function's result from a worker process that has the branch of the run in `folder`.

    Return None if this process has that branch, or if the run needs something that exists only here.

    Parameters
    ----------
    function : is pickled. It gets `sinks` and `note` as keywords, if they are given.
    objects : the overrides in which the stored scenario finds its Python objects.
    """
    branch = MklBranches.read(folder).driver
    if not mkl.needs_other_process(branch) or not _can_leave_process(objects, sinks):
        return None
    try:
        call = pickle.dumps((function, objects))
    except Exception:  # Pickling runs the user's code.
        return None
    signals = signals or get_stop_signals()
    with ExitStack() as stack, signals.install_handlers():
        try:
            with signals.defer_signals():
                server = stack.enter_context(ForkServer(__name__))
            worker = ChildProcess(server, _serve, "fedsim-worker", SAVE_TIMEOUT_S)
            stack.callback(worker.stop, SAVE_TIMEOUT_S)
            worker.connection.send((branch, folder, call, len(sinks), note is not None, sys.stdout.isatty()))
        except (OSError, ClusterLostError):
            return None
        result: T | None = _wait_for_result(worker, folder, note, signals)
        return result


def _can_leave_process(objects: Overrides, sinks: Sequence[Sink]) -> bool:
    """Return whether no sink and no metric of the user's script would miss the run."""
    has_own_sinks = any(type(sink) is not ConsoleSink for sink in sinks)
    trackers = [item[1] for item in objects if not isinstance(item, str) and item[0].startswith("metrics")]
    return not has_own_sinks and all(map(_is_plain, trackers)) and SHARED == BUILT_IN


def _is_plain(value: object) -> bool:
    if isinstance(value, dict):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return isinstance(value, str | int | float | Path | None)


def _wait_for_result(
    worker: ChildProcess, folder: Path, note: Callable[[str], None] | None, signals: StopSignals
) -> Any:
    """Show the worker's output until it answers. Pass a signal on, and wait until the worker has saved its run."""
    stop: Stopped | None = None
    while True:
        try:
            worker.connection.poll(None)
            with signals.defer_signals():
                kind, value = worker.connection.recv()
                if kind == "result":
                    return value
                if kind == "error":
                    raise value
                if kind == "stopped":
                    break
                _show(kind, value, note)
        except Stopped as received:
            stop = received
            worker.send_signal(signal.Signals(stop.signum))
            if not worker.is_running():
                raise
        except (EOFError, ConnectionError):
            code = worker.stop(SAVE_TIMEOUT_S)
            raise stop or ClusterLostError(f"{folder}: the run's worker process ended with exit code {code}") from None
    signum, text = value
    stop = Stopped(signum)
    stop.args = (text,)
    raise stop


def _show(kind: str, value: Any, note: Callable[[str], None] | None) -> None:
    if kind == "output":
        sys.stdout.write(value)
        sys.stdout.flush()
    elif kind == "log":
        name, level, text = value
        logging.getLogger(name).log(level, "%s", text)
    elif note is not None:
        note(value)


class _Parent(logging.Handler):
    """The worker's way to its parent. It is also the handler of fedsim's log."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection
        self._sending = threading.Lock()

    def send(self, kind: str, value: object) -> None:
        # A run must still save itself when the parent has gone.
        with get_stop_signals().defer_signals(), self._sending, suppress(OSError):
            self._connection.send((kind, value))

    def emit(self, record: logging.LogRecord) -> None:
        self.send("log", (record.name, record.levelno, self.format(record)))


class _ParentOutput(io.StringIO):
    """The parent's `sys.stdout`, which in a notebook is no file that a process could inherit."""

    def __init__(self, parent: _Parent, is_terminal: bool) -> None:
        super().__init__()
        self._parent = parent
        self._is_terminal = is_terminal

    def write(self, text: str) -> int:
        self._parent.send("output", text)
        return len(text)

    def isatty(self) -> bool:
        return self._is_terminal


def _serve(connection: Connection) -> None:
    branch, folder, call, consoles, has_note, is_terminal = connection.recv()
    parent = _Parent(connection)
    logger = logging.getLogger("fedsim")
    logger.handlers = [parent]
    logger.setLevel(logging.INFO)
    logger.propagate = False
    signals = get_stop_signals()
    # A scheduler's signal and the parent's may both arrive.
    signals.ignores_second_signal = True
    try:
        with signals.install_handlers(), redirect_stdout(_ParentOutput(parent, is_terminal)):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, EXIT_CODES)
            options: dict[str, Any] = {}
            if consoles:
                options["sinks"] = [ConsoleSink(Console())]
            if has_note:
                options["note"] = lambda text: parent.send("note", text)
            parent.send("result", _call_on_branch(branch, folder, call, options))
    except Stopped as stop:
        parent.send("stopped", (stop.signum, str(stop)))
    except Exception as error:
        parent.send("error", _make_picklable(error))


def _call_on_branch(branch: str, folder: Path, call: bytes, options: dict[str, Any]) -> Any:
    """Return the result of the pickled call, or None if this process cannot load the run."""
    mkl.fix_branch(branch)
    if not mkl.uses_branch(branch):
        return None
    with ExitStack() as stack:
        try:
            function, objects = pickle.loads(call)
            stack.enter_context(use_python_objects_as_plugins(objects))
            # The call repeats these warnings.
            logging.disable()
            read_previous_run(folder)
        except Exception:  # If the parent cannot load the run either, it reports why.
            return None
        finally:
            logging.disable(logging.NOTSET)
        return function(**options)


def _make_picklable(error: Exception) -> Exception:
    text = "".join(traceback.format_exception(error))
    if not isinstance(error, FedsimError):
        error.add_note(f"In the worker process:\n{text}")
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:  # The class may be a plugin's.
        return FedsimError(text)
    return error
