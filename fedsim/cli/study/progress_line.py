"""One line of progress on standard error. A terminal updates it in place, and a log gets it now and then."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from fedsim.study.cards.progress import Progress

TERMINAL_INTERVAL_S = 1.0
LOG_INTERVAL_S = 30.0


class ProgressLine:
    """Shows a study's progress below its other messages."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._logged = monotonic()

    @contextmanager
    def showing(self) -> Iterator[Progress]:
        """Yield the counter for a study's runner, and remove its line at the end."""
        from fedsim.study.cards.progress import Progress

        progress = Progress(self._show, 0, TERMINAL_INTERVAL_S if self._is_terminal else LOG_INTERVAL_S)
        try:
            with progress.reporting():
                yield progress
        finally:
            self._overwrite("")

    def print_above(self, text: str) -> None:
        """Print a message that stays."""
        self._overwrite("")
        typer.echo(text, err=True)

    def _show(self, text: str) -> None:
        self._overwrite(text)
        if not self._is_terminal and monotonic() - self._logged >= LOG_INTERVAL_S:
            self._logged = monotonic()
            typer.echo(text, err=True)

    def _overwrite(self, text: str) -> None:
        if self._is_terminal:
            # The cursor returns to the start, so that a warning replaces the line instead of continuing it.
            terminal = getattr(sys.stderr, "rich_proxied_file", sys.stderr)
            terminal.write(f"\x1b[K{text}\r")
            terminal.flush()
