"""Report how far a card or a comparison is, and how long the rest will take."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread
from time import monotonic

from fedsim.metrics.sinks.console import format_duration
from fedsim.run_folder.formats.rounds import count_lines

INTERVAL_S = 20.0


class Progress:
    """Counts the rounds in the folders of the runs, which other processes write. All rounds count equally."""

    def __init__(self, report: Callable[[str], None], rounds: int, interval_s: float = INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._report = report
        self._planned = rounds
        self._began = monotonic()
        self._expected: dict[Path, range] = {}
        self._finished: set[Path] = set()
        self._seen_unfinished: set[Path] = set()

    def expect(self, rounds: int) -> None:
        """Expect this many rounds beyond those of the runs that were added."""
        self._planned = rounds + sum(map(len, self._expected.values()))

    def skip(self, rounds: int) -> None:
        """Stop expecting the rounds of a run that had finished before."""
        self._planned -= rounds

    def add(self, folder: Path, rounds: int, *, resumes: bool) -> None:
        """Watch a run that is about to be trained."""
        done = min(count_lines(folder), rounds - 1) if resumes else 0
        self._planned -= done
        self._expected[folder] = range(done, rounds)

    def finish(self, folder: Path) -> None:
        """Count all of a run's rounds, even if it stopped early."""
        self._finished.add(folder)
        self.report()

    def report(self) -> None:
        """Report the rounds that are done, and the time left at the rate so far."""
        expected = dict(self._expected)
        done = sum(self._count_done(folder, rounds) for folder, rounds in expected.items())
        total = max(self._planned, sum(map(len, expected.values())))
        if 0 < done < total:
            left = (monotonic() - self._began) * (total - done) / done
            self._report(f"{done:,} of {total:,} rounds ({done / total:.0%}), about {format_duration(left)} left")
        elif expected and not done:
            self._report(f"0 of {total:,} rounds after {format_duration(monotonic() - self._began)}")

    def _count_done(self, folder: Path, rounds: range) -> int:
        if folder in self._finished:
            return len(rounds)
        count = count_lines(folder)
        if count < rounds.stop:
            self._seen_unfinished.add(folder)
            return max(0, count - rounds.start)
        # A run that has always been whole is an earlier one, which will be overwritten.
        return len(rounds) if folder in self._seen_unfinished else 0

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
