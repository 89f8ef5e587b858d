"""Show each warning of a study once, with the number of runs that it concerns.

Runs log their warnings as usual. Inside `divert_warnings`, a filter on the logging handlers passes them to a function
instead: a worker sends them to the study's process, and that one counts them. A run stores the warnings that limit its
result, so a study that reuses it shows them again.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from threading import Lock, Timer
from typing import NamedTuple

from fedsim.metrics.summary_types import Summary

log = logging.getLogger(__name__)

MAX_DELAY_S = 300.0
"""A long study shows a warning after this time, so that the user can still act on it."""
UNCOUNTED = ""
"""Stands for the run of a warning that is not logged by every run that it concerns."""
_NUMBER = re.compile(r"(?<![^\s(])-?\d[\d.,]*(?:e[-+]?\d+)?(?![\w/.-])")


class RunWarning(NamedTuple):
    """A warning, and the name of its run's folder. `run` is None if it is about the study itself."""

    run: str | None
    text: str


_receiver: ContextVar[Callable[[RunWarning], object] | None] = ContextVar("receiver", default=None)
_run: ContextVar[str | None] = ContextVar("run", default=None)
_beside_result: ContextVar[set[str] | None] = ContextVar("beside_result", default=None)


def read_warning(record: logging.LogRecord) -> RunWarning:
    """Return a record's text with the current run."""
    run = _run.get()
    # Some warnings are logged only by the first run of a process that meets them.
    if run and record.funcName.endswith("warn_once"):
        run = UNCOUNTED
    return RunWarning(run, record.getMessage())


def report_warning(warning: RunWarning) -> None:
    """Log a warning that came from another process."""
    with attribute_warnings(warning.run):
        log.warning("%s", warning.text)


def _divert(record: logging.LogRecord) -> bool:
    receive = _receiver.get()
    if receive is None or record.levelno != logging.WARNING or record.name.partition(".")[0] != "fedsim":
        return True
    receive(read_warning(record))
    return False


@contextmanager
def divert_warnings(receive: Callable[[RunWarning], object]) -> Iterator[None]:
    """Pass this thread's warnings to `receive` instead of showing them. Each logging handler repeats the call."""
    # The filter stays, because another thread may run a study too. It does nothing outside this block.
    for handler in filter(None, (logging.lastResort, *logging.root.handlers, *logging.getLogger("fedsim").handlers)):
        handler.addFilter(_divert)
    token = _receiver.set(receive)
    try:
        yield
    finally:
        _receiver.reset(token)


@contextmanager
def attribute_warnings(run: str | None) -> Iterator[None]:
    """Count the warnings of a block for one run."""
    token = _run.set(run)
    try:
        yield
    finally:
        _run.reset(token)


@contextmanager
def keep_warnings(kept: list[RunWarning]) -> Iterator[None]:
    """Log a block's warnings at its end, and add them to a list for `repeat_warnings`."""
    try:
        with divert_warnings(kept.append), attribute_warnings("any"):
            yield
    finally:
        repeat_warnings(kept)


def repeat_warnings(kept: list[RunWarning]) -> None:
    """Log earlier warnings for the current run, which shares their cause."""
    for run, text in dict.fromkeys(kept):
        report_warning(RunWarning(UNCOUNTED if run == UNCOUNTED else _run.get(), text))


def repeat_data_warnings(run: str, summary: Summary) -> None:
    """Log what a run that is reused has stored about loading its data."""
    for text in summary.get("data_warnings", ()):
        report_warning(RunWarning(run, text))


@contextmanager
def leave_limits_to_result() -> Iterator[None]:
    """Do not log the limits that a study's runs have stored, because the caller prints them beside the result."""
    token = _beside_result.set(set())
    try:
        yield
    finally:
        _beside_result.reset(token)


def report_limits(run: str, texts: Collection[str]) -> None:
    """Count the stored limits of a run that has ended, now or earlier."""
    wordings = _beside_result.get()
    for text in texts:
        if wordings is None:
            report_warning(RunWarning(run, text))
        else:
            wordings.add(_NUMBER.sub("#", text))


@contextmanager
def count_warnings() -> Iterator[None]:
    """Show the warnings of a study's runs when the block ends, and those of the study itself at once."""
    tally = _Tally()
    try:
        with divert_warnings(tally.add):
            yield
    finally:
        tally.show(is_final=True)


class _Tally:
    """Warnings of different runs count as one if they differ only in numbers, as those of two seeds do."""

    def __init__(self) -> None:
        self._texts: dict[str, dict[str, list[str]]] = {}
        """The texts by their wording and their run."""
        self._shown_wordings: set[str] = set()
        self._shown_texts: set[str] = set()
        self._lock = Lock()
        self._timer: Timer | None = None

    def add(self, warning: RunWarning) -> None:
        run, text = warning
        wording = _NUMBER.sub("#", text)
        with self._lock:
            if run is None:
                self._show_once(text, "")
            elif wording not in self._shown_wordings:
                self._texts.setdefault(wording, {}).setdefault(run, []).append(text)
                if self._timer is None:
                    self._timer = Timer(MAX_DELAY_S, self.show)
                    self._timer.daemon = True
                    self._timer.start()

    def show(self, *, is_final: bool = False) -> None:
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            for wording, by_run in self._texts.items():
                if is_final and wording in (_beside_result.get() or ()):
                    continue
                runs = sorted(by_run.keys() - {UNCOUNTED})
                for text in by_run[runs[0] if runs else UNCOUNTED]:
                    differs = any(text not in by_run[run] for run in runs)
                    self._show_once(text, _describe_runs(runs, differs=differs, is_final=is_final))
            self._shown_wordings.update(self._texts)
            self._texts.clear()

    def _show_once(self, text: str, remark: str) -> None:
        if text not in self._shown_texts:
            self._shown_texts.add(text)
            # An empty context has no receiver.
            Context().run(log.warning, "%s%s", text, remark)


def _describe_runs(runs: list[str], *, differs: bool, is_final: bool) -> str:
    so_far = "" if is_final else " so far"
    if len(runs) < 2:
        return f" (in 1 run{so_far}: {runs[0]})" if runs else ""
    example = "; these numbers are from" if differs else ", such as"
    return f" (in {len(runs):,} runs{so_far}{example} {runs[0]})"
