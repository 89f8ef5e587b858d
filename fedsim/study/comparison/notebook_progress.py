"""A study's progress in a notebook, as one display that is updated in place."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from html import escape
from typing import Any

from fedsim.study.comparison.study_progress import StudyProgress
from fedsim.system.terminal import escape_control_characters

INTERVAL_S = 1.0


@contextmanager
def show_progress_in_notebook() -> Iterator[StudyProgress | None]:
    """Yield the counter for a study's runner, or None outside a notebook."""
    ipython = sys.modules.get("IPython")
    shell = ipython.get_ipython() if ipython else None
    if getattr(shell, "kernel", None) is None:
        yield None
        return
    progress = StudyProgress(_Display().show, INTERVAL_S)
    with progress.reporting():
        yield progress


class _Display:
    def __init__(self) -> None:
        self._handle: Any = None
        self._tuning = ""

    def show(self, text: str, is_news: bool) -> None:
        # The last lines of the tuning stay above the count of the final runs, without their outdated estimate.
        if "\n" in text:
            self._tuning = text
        elif self._tuning:
            heading, _, methods = self._tuning.partition("\n")
            text = f"{heading.partition(';')[0]}\n{methods}\n{text}"
        text = "\n".join(map(escape_control_characters, text.splitlines()))
        content = {"text/plain": text, "text/html": f"<pre>{escape(text)}</pre>"}
        if self._handle is None:
            self._handle = sys.modules["IPython"].display.display(content, raw=True, display_id=True)
        else:
            self._handle.update(content, raw=True)
