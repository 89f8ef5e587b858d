"""Check a comparison's estimate of its remaining time, and measure what showing its progress costs.

    python -m benchmarks.progress [STUDY ...]

For each study, it prints the smallest and the largest ratio of the estimate to the time that training really had left,
from a fifth of that time onward. It leaves out the last five seconds, in which one run decides the ratio.

The cost is the processor time of the progress lines and of the dashboard's maps, as a share of the study's duration. It
is an upper bound, because it includes reading the trials' scores, which the search needs anyway.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from fedsim.scenario import load
from fedsim.study.cards.progress import Kind
from fedsim.study.comparison.compare import compare
from fedsim.study.comparison.study_progress import StudyProgress
from fedsim.study.comparison.tuning_watch import TuningWatch

FIRST = Path(__file__).parents[1] / "scenarios" / "first-comparison.yaml"
STUDIES: dict[str, list[str]] = {
    "readme": [],
    "short-trials": [
        "compare=[fedavg, scaffold]",
        "rounds=400",
        "seeds=4",
        "tune={budget: 12, trials: {rounds: 60}}",
    ],
    "unequal-methods": [
        "compare=[fedavg, {name: long, strategy: fedavg, client: {local_steps: 100}}, fedvarp]",
        "rounds=150",
        "seeds=8",
        "tune=null",
    ],
}
LAST_SECONDS = 5.0


class Recorder(StudyProgress):
    """Keeps each report's time and estimate, and the time at which the last run ended."""

    def __init__(self) -> None:
        super().__init__(lambda *_: None, 1.0)
        self.estimates: list[tuple[float, float | None]] = []
        self.ended = 0.0

    def _estimate_seconds(self, done: Counter[Kind], left: Counter[Kind]) -> float | None:
        seconds = super()._estimate_seconds(done, left)
        self.estimates.append((time.monotonic(), seconds))
        return seconds

    def finish(self, folder: Path) -> None:
        super().finish(folder)
        self.ended = time.monotonic()


def measure(overrides: list[str]) -> str:
    """Run a study, and return its line of results."""
    spent: list[float] = []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            before = time.thread_time()
            try:
                return function(*args, **options)
            finally:
                spent.append(time.thread_time() - before)

        return call

    progress = Recorder()
    with TemporaryDirectory() as folder, chdir(folder), ExitStack() as stack:
        for owner, names in ((TuningWatch, "begin_batch start record _end"), (StudyProgress, "report finish add")):
            for name in names.split():
                stack.enter_context(patch.object(owner, name, timed(getattr(owner, name))))
        began = time.monotonic()
        with progress.reporting():
            compare(load(FIRST, overrides), progress=progress)
        duration = time.monotonic() - began
    first = began + (progress.ended - began) / 5
    judged = [(progress.ended - at, seconds) for at, seconds in progress.estimates if at >= first]
    judged = [(left, seconds) for left, seconds in judged if left > LAST_SECONDS]
    ratios = [seconds / left for left, seconds in judged if seconds is not None] or [float("nan")]
    missing = sum(seconds is None for _, seconds in judged)
    return (
        f"{duration:.0f} s; estimate / truth from {min(ratios):.2f} to {max(ratios):.2f}; "
        f"{missing} of {len(judged)} reports had no estimate; cost {sum(spent):.2f} s ({sum(spent) / duration:.1%})"
    )


def main() -> None:
    """Measure the studies on the command line, or all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=", ".join(STUDIES))
    parser.add_argument("--set", action="append", default=[], help="change a key of each study")
    options = parser.parse_args()
    for name in options.studies or STUDIES:
        sys.stdout.write(f"{name}: {measure([*STUDIES[name], *options.set])}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
