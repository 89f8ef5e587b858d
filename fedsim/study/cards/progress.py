"""Report how far a card or a comparison is, and how long the rest will take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from threading import Event, RLock, Thread
from time import monotonic
from typing import NamedTuple

from fedsim.metrics.sinks.console import format_duration
from fedsim.run_folder.formats.rounds import count_lines, read_columns

INTERVAL_S = 20.0
RUN_OVERHEAD_S = 0.1
"""About what it takes to set up and to save a small run."""
_TIMES = ("round_s", "evaluate_s", "probe_s")


class Kind(NamedTuple):
    """The runs of one kind take equally long. Those of one method and setting take equally long for each round."""

    method: tuple[str, ...] = ()
    rounds: int = 0


@dataclass
class _Run:
    kind: Kind
    rounds: range
    done: int = 0
    is_finished: bool = False
    was_unfinished: bool = False


class Progress:
    """Counts the rounds in the folders of the runs, which other processes write.

    The remaining time weights each method's rounds by what they have cost so far. Its clock starts with the first
    round, because starting the processes can take longer than many runs.
    """

    def __init__(self, report: Callable[[str], None], rounds: int, interval_s: float = INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._report = report
        self._lock = RLock()
        self._began = monotonic()
        self._runs: dict[Path, _Run] = {}
        self._ahead = Counter({Kind(): rounds})
        self._round_s: dict[tuple[str, ...], list[float]] = {}
        self._first_seen: tuple[float, Counter[Kind]] | None = None

    def expect(self, kinds: Iterable[Kind]) -> None:
        """Expect these runs beyond those that were added."""
        with self._lock:
            self._ahead = Counter({kind: count * kind.rounds for kind, count in Counter(kinds).items()})

    def skip(self, kind: Kind) -> None:
        """Stop expecting a run that had finished before."""
        with self._lock:
            self._ahead -= Counter({kind: kind.rounds})

    def add(self, folder: Path, rounds: int, *, resumes: bool, method: tuple[str, ...] = ()) -> None:
        """Watch a run that is about to be trained."""
        kind = Kind(method, rounds)
        done = min(count_lines(folder), rounds - 1) if resumes else 0
        with self._lock:
            self._ahead -= Counter({kind if method else Kind(): rounds})
            self._runs[folder] = _Run(kind, range(done, rounds))

    def finish(self, folder: Path) -> None:
        """Count all of a run's rounds, even if it stopped early."""
        with self._lock:
            if (run := self._runs.get(folder)) is not None:
                run.is_finished = True
                run.done = len(run.rounds)
                self._measure(folder, run.kind)
        self._report_finished_run()

    def _report_finished_run(self) -> None:
        self.report()

    def _measure(self, folder: Path, kind: Kind) -> None:
        measured = self._round_s.setdefault(kind.method, [])
        if len(measured) >= 3:
            return
        times = read_columns(folder, *_TIMES)
        # The first round also loads libraries.
        later = [sum(column.get(round, 0.0) for column in times) for round in times[0] if round > 1]
        if later:
            measured.append(fmean(later))

    def report(self) -> None:
        """Report how far the study is."""
        with self._lock:
            if text := self._describe(*self._count_rounds()):
                self._report(text)

    def _describe(self, done: Counter[Kind], left: Counter[Kind]) -> str:
        total = done.total() + left.total()
        if not self._runs or not left.total():
            return ""
        if not done.total():
            return f"0 of {total:,} rounds after {format_duration(monotonic() - self._began)}"
        return f"{done.total():,} of {total:,} rounds ({done.total() / total:.0%}){self._describe_time(done, left)}"

    def _describe_time(self, done: Counter[Kind], left: Counter[Kind]) -> str:
        seconds = self._estimate_seconds(done, left)
        if seconds is None:
            return ""
        return f", about {format_duration(seconds) if seconds >= 60 else f'{max(1, round(seconds))} s'} left"

    def _count_rounds(self) -> tuple[Counter[Kind], Counter[Kind]]:
        done: Counter[Kind] = Counter()
        left = self._ahead.copy()
        for folder, run in self._runs.items():
            if not run.is_finished:
                self._poll(folder, run)
            done[run.kind] += run.done
            left[run.kind] += len(run.rounds) - run.done
        if self._first_seen is None and done.total():
            self._first_seen = monotonic(), done
        return done, left

    def _poll(self, folder: Path, run: _Run) -> None:
        count = count_lines(folder)
        if count < run.rounds.stop:
            run.was_unfinished = True
            run.done = max(0, count - run.rounds.start)
        elif run.was_unfinished:
            # A run that has always been whole is an earlier one, which will be overwritten.
            run.done = len(run.rounds)
        if run.done > 3 and not self._round_s.get(run.kind.method):
            self._measure(folder, run.kind)

    def _estimate_seconds(self, done: Counter[Kind], left: Counter[Kind]) -> float | None:
        """Return the remaining time, or None while it would not rest on finished runs."""
        if self._first_seen is None or not any(run.is_finished for run in self._runs.values()):
            return None
        # Runs train in groups, so a slow method may wait until the others have ended.
        if any(run.kind.method not in self._round_s for run in self._runs.values()):
            return None
        began, done_before = self._first_seen
        round_s = {method: min(measured) for method, measured in self._round_s.items() if measured}
        work = _weigh(done - done_before, round_s)
        remaining = _weigh(left, round_s)
        if not remaining or work < (work + remaining) / 20:
            return None
        return (monotonic() - began) * remaining / work

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Report at intervals while the block runs."""
        self._began = monotonic()
        ended = Event()

        def repeat() -> None:
            while not ended.wait(self._interval_s):
                self.report()

        thread = Thread(target=repeat, name="fedsim-progress", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


def _weigh(rounds: Mapping[Kind, int], round_s: Mapping[tuple[str, ...], float]) -> float:
    """Return the seconds that some rounds take on one core. A method that has not begun counts as an average one."""
    average = fmean(round_s.values()) if round_s else 1.0
    total = 0.0
    for kind, count in rounds.items():
        total += count * round_s.get(kind.method, average)
        if kind.method:
            total += count * RUN_OVERHEAD_S / max(1, kind.rounds)
    return total
