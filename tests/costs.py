"""A pytest plugin that reports the CPU time of the tests: by folder, the costliest files, and unmarked slow tests.

CPU time covers the test's process and its descendants, such as Ray and fork servers. Unlike wall time, it hardly
depends on how busy the machine is. `--costs FILE` also writes the CPU time and the wall time of every test to a
file, and `python -m tests.costs FILE` updates from it the table by which `tests/scheduling.py` orders the tests.
"""

from __future__ import annotations

import os
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath
from statistics import fmean

import pytest

SLOW_S = 4.0
"""A test above this CPU time needs a mark. The first test of a process may spend three seconds on imports."""
MARKS = ("slow", "ray", "faults", "browser", "cluster", "full")
LISTED_FILES = 25
DURATIONS_FILE = Path(__file__).with_name("durations.tsv")
MIN_RECORDED_S = 0.5


def get_function(test: str) -> str:
    """Return a test's name without its parameters, which may contain temporary paths."""
    return test.partition("[")[0]


def read_durations(file: Path = DURATIONS_FILE) -> dict[str, float]:
    """Return the recorded seconds for one case of each test function."""
    rows = (line.split("\t") for line in file.read_text().splitlines())
    return {function: float(seconds) for seconds, function in rows}


def write_durations(costs: Path, file: Path = DURATIONS_FILE) -> None:
    """Record the mean wall time of each test function from the output of `--costs`, unless its cases are all quick."""
    cases = defaultdict(list)
    for line in costs.read_text().splitlines():
        _, wall_s, test = line.split("\t", 2)
        cases[get_function(test)].append(float(wall_s))
    slow = sorted(function for function in cases if sum(cases[function]) >= MIN_RECORDED_S)
    file.write_text("".join(f"{fmean(cases[function]):.2f}\t{function}\n" for function in slow))


def count_descendant_ticks(pid: int) -> int:
    """Return the clock ticks used by the descendants of a process that it has not yet reaped (Linux only)."""
    ticks = 0
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                    fields = Path(f"/proc/{child}/stat").read_bytes().rpartition(b")")[2].split()
                    ticks += sum(map(int, fields[11:15])) + count_descendant_ticks(int(child))
    return ticks


def measure_cpu_time() -> float:
    return sum(os.times()[:4]) + count_descendant_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")


class Costs:
    """Adds up the time of each test, including its fixtures."""

    def __init__(self, output: str | None) -> None:
        self.output = output
        self.cpu_s = Counter[str]()
        self.wall_s = Counter[str]()
        self.unmarked: set[str] = set()
        self._began = 0.0

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_setup(self) -> Iterator[None]:
        self._began = self._began or measure_cpu_time()
        return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Iterator[None]:
        report = yield
        if report.when == "teardown":  # xdist sends the report's attributes to the main process.
            now = measure_cpu_time()
            report.cpu_s = max(0.0, now - self._began)  # The total drops when a descendant becomes an orphan.
            report.marked = any(item.get_closest_marker(mark) for mark in MARKS)
            self._began = now
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)
        self.wall_s[report.nodeid] += report.duration
        if not getattr(report, "marked", True):
            self.unmarked.add(report.nodeid)
        if self.output and report.when == "teardown":
            with open(self.output, "a", encoding="utf-8") as file:
                file.write(f"{self.cpu_s[report.nodeid]:.2f}\t{self.wall_s[report.nodeid]:.2f}\t{report.nodeid}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if terminalreporter.config.getoption("brief"):
            return
        files = {test: test.partition("::")[0] for test in self.cpu_s}
        folders = {test: str(PurePath(file).parent) for test, file in files.items()}
        self._print_table(terminalreporter, f"{self.cpu_s.total():.0f} s of CPU time, by folder", folders)
        self._print_table(terminalreporter, "the costliest files", files, LISTED_FILES)
        slow = [(cpu_s, test) for test, cpu_s in self.cpu_s.most_common() if cpu_s > SLOW_S and test in self.unmarked]
        if slow:
            terminalreporter.section(f"over {SLOW_S:g} s of CPU time and not marked slow")
            for cpu_s, test in slow:
                terminalreporter.line(f"{cpu_s:7.1f} s  {test}")

    def _print_table(
        self, terminal: pytest.TerminalReporter, title: str, group_of: dict[str, str], rows: int | None = None
    ) -> None:
        cpu_s, wall_s, tests = Counter[str](), Counter[str](), Counter(group_of.values())
        for test, group in group_of.items():
            cpu_s[group] += self.cpu_s[test]
            wall_s[group] += self.wall_s[test]
        if len(tests) > 1:
            terminal.section(title)
            for group, seconds in cpu_s.most_common(rows):
                terminal.line(f"{seconds:7.1f} s CPU {wall_s[group]:7.1f} s wall {tests[group]:5} tests  {group}")


if __name__ == "__main__":
    write_durations(Path(sys.argv[1]))
