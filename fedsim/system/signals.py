"""Handle Ctrl-C, SIGTERM and SIGHUP: stop as soon as possible, but never in the middle of a write or an import."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from types import FrameType
from typing import Any

EXIT_CODES = {signal.SIGINT: 130, signal.SIGTERM: 143, signal.SIGHUP: 143}
"""The signals that stop a run cleanly, and their exit codes. A closed terminal (SIGHUP) is treated like SIGTERM."""

IMPORT_PATIENCE_S = 3.0
"""An import that delays a signal for longer is reported."""
_WAITING = "fedsim stops when the current import has ended; press Ctrl-C again to stop at once"
_IMPORT_FUNCTION = "_find_and_load"


class Stopped(KeyboardInterrupt):
    """The exception that is raised when the user or the system asks this process to stop, for example with Ctrl-C.

    It derives from `KeyboardInterrupt`, because third-party libraries may catch and hide any other exception.
    """

    def __init__(self, signum: int) -> None:
        self.signum = signum
        self.exit_code = EXIT_CODES.get(signal.Signals(signum), 130)
        self.description = "interrupted" if signum == signal.SIGINT else "terminated"
        super().__init__(self.description)


class StopSignals:
    """Turns Ctrl-C, SIGTERM and SIGHUP into the exception `Stopped`.

    A second signal ends the process at once. In a script or a notebook, a second Ctrl-C raises `Stopped` again instead.

    To delay the exception until some code has finished, run that code inside `with signals.defer_signals():`. Signal
    handlers are global, so each process has only one instance of this class. `get_stop_signals()` returns it.

    Attributes
    ----------
    owns_process : whether this process is the `fedsim` command, and runs no program of the user's around fedsim.
    ignores_second_signal : if true, a second signal does not end the process. Set it in a child process that may get
        the same signal both from a batch scheduler, such as Slurm, and from its parent. The parent must then kill the
        child if the child does not stop in time.
    """

    def __init__(self) -> None:
        self.owns_process = False
        self.ignores_second_signal = False
        self._reminder: threading.Timer | None = None
        self._depth = 0
        self._outer_imports = 0
        self._received: int | None = None
        self._is_deferred = False
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._hook = sys.unraisablehook
        self._thread = threading.main_thread().ident

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._received is not None:
            if self.ignores_second_signal:
                return
            if self.owns_process or signum != signal.SIGINT:
                os._exit(EXIT_CODES.get(signal.Signals(signum), 130))  # no cleanup, because it may be what hangs
            self._is_deferred = True
            if self._depth > 0:
                _say("fedsim stops as soon as that is safe for the run's files")
            else:
                self._end_wait_for_import()
                self.raise_deferred_signal()
            return
        self._received = signum
        self._is_deferred = True
        if self._depth > 0:
            return
        if count_running_imports(frame) > self._outer_imports:
            # An exception inside an import can abort the process (PyTorch), become another error (NumPy) or get lost.
            if not self.ignores_second_signal:
                self._reminder = threading.Timer(IMPORT_PATIENCE_S, _say, [_WAITING])
                self._reminder.start()
            sys.setprofile(self._stop_after_import)
        else:
            self.raise_deferred_signal()

    def _stop_after_import(self, frame: FrameType, event: str, _: object) -> None:
        is_end_of_import = event == "return" and frame.f_code.co_name == _IMPORT_FUNCTION
        if is_end_of_import and count_running_imports(frame.f_back) <= self._outer_imports:
            self._end_wait_for_import()
            self.raise_deferred_signal()

    def _end_wait_for_import(self) -> None:
        if sys.getprofile() == self._stop_after_import:
            sys.setprofile(None)
        if self._reminder is not None:
            self._reminder.cancel()

    def _defer_signal_from_finalizer(self, unraisable: sys.UnraisableHookArgs) -> None:
        """Remember a stop signal, such as Ctrl-C, that arrived during a `__del__` method, so that it is raised later.

        Python discards exceptions inside such methods, so the signal would otherwise be lost.
        """
        if isinstance(unraisable.exc_value, Stopped):
            self._is_deferred = True
        else:
            self._hook(unraisable)

    @contextmanager
    def install_handlers(self) -> Iterator[None]:
        """Handle SIGINT, SIGTERM and SIGHUP inside this block. Has no effect outside the main thread.

        Blocks may be nested. The outermost one installs the handlers and restores the previous ones.
        """
        outermost = not self._previous_handlers and threading.current_thread() is threading.main_thread()
        if outermost:
            self._received = None
            self._is_deferred = False
            # A module may start a run while it is imported. A signal must not wait for the end of that import.
            self._outer_imports = count_running_imports(sys._getframe())
            handled = [number for number in EXIT_CODES if number != signal.SIGHUP or not _is_sighup_ignored()]
            self._hook = sys.unraisablehook
            sys.unraisablehook = self._defer_signal_from_finalizer
            self._previous_handlers = {number: signal.signal(number, self._handle_signal) for number in handled}
        try:
            yield
        except Stopped:
            raise
        except KeyboardInterrupt:  # a library replaced `Stopped` with its base class
            raise Stopped(self._received or signal.SIGINT) from None
        finally:
            if outermost:
                for number, handler in self._previous_handlers.items():
                    signal.signal(number, handler)
                self._previous_handlers = {}
                sys.unraisablehook = self._hook

    def reinstall_handlers(self) -> None:
        """Install fedsim's signal handlers again after a library, such as Ray, has replaced them."""
        if threading.current_thread() is threading.main_thread():
            for number in self._previous_handlers:
                signal.signal(number, self._handle_signal)

    @contextmanager
    def defer_signals(self) -> Iterator[None]:
        """Delay Ctrl-C and other stop signals until this block ends. This has no effect outside the main thread."""
        if threading.get_ident() != self._thread:
            yield
            return
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if self._depth == 0:
                self.raise_deferred_signal()

    def raise_deferred_signal(self) -> None:
        """Raise `Stopped` now if a stop signal, such as Ctrl-C, arrived while signals were being delayed.

        Call this inside a `defer_signals` block, at a point where stopping is safe.
        """
        if self._is_deferred and self._received is not None:
            self._is_deferred = False
            raise Stopped(self._received)


def count_running_imports(frame: FrameType | None) -> int:
    """Return how many unfinished imports have led to `frame`."""
    count = 0
    while frame is not None:
        if frame.f_code.co_name == _IMPORT_FUNCTION:
            count += 1
        frame = frame.f_back
    return count


def _say(text: str) -> None:
    # The terminal may be closed, or the signal may have interrupted a write to it.
    with suppress(OSError, RuntimeError):
        sys.stderr.write(f"{text}\n")


def _is_sighup_ignored() -> bool:
    """Return whether SIGHUP is ignored, as under `nohup`."""
    return signal.getsignal(signal.SIGHUP) == signal.SIG_IGN


@cache
def get_stop_signals() -> StopSignals:
    """Return the object that handles Ctrl-C, SIGTERM and SIGHUP in this process."""
    return StopSignals()
