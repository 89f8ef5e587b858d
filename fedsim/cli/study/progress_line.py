"""A study's progress on standard error. A terminal updates it in place, and a log gets it now and then."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import RLock
from time import monotonic
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from fedsim.study.comparison.study_progress import StudyProgress

TERMINAL_INTERVAL_S = 1.0
LOG_INTERVAL_S = 30.0


class ProgressLine:
    """Shows a study's progress below its other messages."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        self._logged = monotonic()
        self._lock = RLock()

    @contextmanager
    def showing(self) -> Iterator[StudyProgress]:
        """Yield the counter for a study's runner, and remove its lines at the end."""
        from fedsim.study.comparison.study_progress import StudyProgress

        # A log has fewer lines than reports, so that none of them waits for a second interval.
        progress = StudyProgress(self._show, TERMINAL_INTERVAL_S if self._is_terminal else LOG_INTERVAL_S / 10)
        handlers = [*filter(None, (logging.lastResort, *logging.root.handlers, *logging.getLogger("fedsim").handlers))]
        for handler in handlers:
            handler.addFilter(self._make_room)
        try:
            with progress.reporting():
                yield progress
        finally:
            for handler in handlers:
                handler.removeFilter(self._make_room)
            self._overwrite("")

    def print_above(self, text: str) -> None:
        """Print a message that stays."""
        with self._lock:
            self._overwrite("")
            typer.echo(text, err=True)

    def _make_room(self, _: logging.LogRecord) -> bool:
        self._overwrite("")
        return True

    def _show(self, text: str, is_news: bool) -> None:
        self._overwrite(text)
        if not self._is_terminal and (is_news or monotonic() - self._logged >= LOG_INTERVAL_S):
            self._logged = monotonic()
            typer.echo(text, err=True)

    def _overwrite(self, text: str) -> None:
        if not self._is_terminal:
            return
        terminal = getattr(sys.stderr, "rich_proxied_file", sys.stderr)
        height = 0
        with suppress(OSError, ValueError):
            height = os.get_terminal_size(terminal.fileno()).lines
        lines = text.splitlines()
        if len(lines) >= height > 2:
            lines[height - 2 :] = [f"  and {len(lines) - height + 2} more"]
        # The cursor returns to the start, so that what another process prints is never erased. For that, no line wraps.
        back = f"\x1b[{len(lines) - 1}A" if len(lines) > 1 else ""
        body = "\n".join(lines)
        with self._lock, suppress(OSError):
            terminal.write(f"\r\x1b[J\x1b[?7l{body}\x1b[?7h{back}\r" if lines else "\r\x1b[J")
            terminal.flush()
