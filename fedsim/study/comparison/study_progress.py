"""The progress of a comparison as lines of text: its phase, and while it tunes a line for each method.

The remaining time appears once a run has finished, each method of the current phase has begun, and a twentieth of the
work has been timed. It allows for what each method's rounds have cost so far. During tuning, a method that is not tuned
counts as an average one. If trials end very quickly, the best scores and the dashboard's maps skip some updates, so
that they take at most 2% of the study's time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from time import monotonic

from fedsim.analysis.results.search_maps import SearchMap
from fedsim.metrics.sinks.console import format_duration
from fedsim.study.cards.progress import Kind, Progress
from fedsim.system.terminal import escape_control_characters

Show = Callable[[str, bool], None]
"""Gets the text, and whether a log should have it even if it has just had another."""


class StudyProgress(Progress):
    """Names the phase of a comparison. The percentage and the remaining time are of the whole study."""

    def __init__(self, show: Show, interval_s: float) -> None:
        super().__init__(lambda text: show(text, False), 0, interval_s)
        self._show = show
        self._searches: Sequence[SearchMap] = ()
        self._phase = ""
        self._num_runs = 0
        self._num_ended = 0
        self._has_tuned = False

    def show_tuning(self, searches: Sequence[SearchMap], *, is_news: bool = False) -> None:
        """Show each method's search. `is_news` marks the beginning and the end of the tuning."""
        with self._lock:
            self._searches = searches
            self._has_tuned = True
            if is_news:
                self._show(self._describe(*self._count_rounds()), True)

    def begin_runs(self, phase: str, count: int) -> None:
        """Count runs from now on, under a heading such as "Final runs"."""
        with self._lock:
            self._searches = ()
            self._phase = phase
            self._num_runs = count
            self._num_ended = 0
            self._show(self._describe(*self._count_rounds()), self._has_tuned)

    def skip(self, kind: Kind) -> None:
        with self._lock:
            super().skip(kind)
            self._num_ended += 1

    def _report_finished_run(self) -> None:
        with self._lock:
            self._num_ended += 1
            if self._first_seen is None or (not self._searches and self._num_ended == self._num_runs):
                self.report()

    def _describe(self, done: Counter[Kind], left: Counter[Kind]) -> str:
        if self._searches:
            ended = sum(search.done for search in self._searches)
            heading = f"Tuning: {ended:,} of {sum(search.budget for search in self._searches):,} trials"
        elif self._phase:
            heading = f"{self._phase}: {self._num_ended:,} of {self._num_runs:,}"
        else:
            return ""
        heading += f" after {format_duration(monotonic() - self._began)}"
        if done.total() and left.total():
            share = 100 * done.total() // (done.total() + left.total())
            heading += f"; {share}% of the study's rounds{self._describe_time(done, left)}"
        return "\n".join(map(escape_control_characters, [heading, *_format_searches(self._searches)]))


def _format_searches(searches: Sequence[SearchMap]) -> list[str]:
    if not searches:
        return []
    scores = {search.score for search in searches if search.score}
    rows = [("", "trials", f"best {' or '.join(sorted(scores)) or 'score'}", "")]
    for search in searches:
        count = f"{search.done} of {search.budget}"
        if search.failed:
            count += f" ({search.failed} failed)"
        rows.append((search.name, count, search.best or "–", search.leader))
    names, counts, bests, _ = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        f"  {name:<{names}}  {count:>{counts}}  {best:>{bests}}  {leader}".rstrip()
        for name, count, best, leader in rows
    ]
