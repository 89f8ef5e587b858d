"""A pytest plugin for `./check --full`: record each test's verdict for a commit, and skip the tests that have one.

A record is a file of JSON lines in Git's folder, so all worktrees of a clone share it. Lines are only appended: an
interrupted run loses nothing, and several parts can run at once. A skipped test gets no verdict.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import subprocess
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.scheduling import find_group

LISTED_TESTS = 30


def git(root: Path, *arguments: str) -> bytes:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, check=False)
    if done.returncode:
        raise pytest.UsageError(f"git {' '.join(arguments)}: {done.stderr.decode().strip()}")
    return done.stdout


def name_commit(root: Path, revision: str) -> str:
    return git(root, "rev-parse", "--verify", f"{revision}^{{commit}}").decode()[:12]


def name_tree(root: Path) -> str:
    """Name the commit, and add a hash of any uncommitted changes, whose verdicts are not the commit's."""
    changes = git(root, "diff", "HEAD", "--binary")
    for name in git(root, "ls-files", "--others", "--exclude-standard", "-z").decode().split("\0"):
        if (root / name).is_file():
            changes += name.encode() + (root / name).read_bytes()
    commit = name_commit(root, "HEAD")
    return f"{commit}+{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def parse_part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"{text} is no part; write 2/4 for the second of four")
    return int(match[1]), int(match[2])


class Record:
    """The tests that were collected, and the last entry of each test that ran."""

    def __init__(self, file: Path) -> None:
        self.tests: set[str] = set()
        self.is_whole = False
        self.entries: dict[str, dict[str, str]] = {}
        for line in file.read_text().splitlines():
            with suppress(json.JSONDecodeError):  # A killed run may leave half a line.
                self._add(json.loads(line))

    def _add(self, entry: dict) -> None:
        if "verdict" in entry:
            self.entries[entry["test"]] = entry
            return
        if entry["is_whole"]:
            self.tests.clear()
            self.is_whole = True
        # A file that cannot be imported stands for its tests until it can.
        self.tests -= {test.partition("::")[0] for test in entry["tests"]}
        self.tests.update(entry["tests"])

    def list_tests(self, verdict: str | None) -> list[str]:
        return sorted(test for test in self.tests if self.entries.get(test, {}).get("verdict") == verdict)


class Recording:
    """The plugin, in the main process and in the workers. The main process reads the record for all of them."""

    def __init__(self, config: pytest.Config) -> None:
        self.config = config
        self.collected: list[str] = []
        self.verdicts: dict[str, str] = {}
        self.worker = getattr(config, "workerinput", None)
        self.shared = self.worker["recording"] if self.worker else self._open_record()
        self.file = Path(self.shared["file"])

    def _open_record(self) -> dict:
        root, earlier = self.config.rootpath, self.config.getoption("continued")
        tree = name_tree(root)
        folder = root / git(root, "rev-parse", "--git-common-dir").decode().strip() / "full-checks"
        file = folder / f"{name_commit(root, earlier) if earlier else tree}.jsonl"
        if earlier and not file.exists():
            raise pytest.UsageError(f"--continue {earlier}: {folder} has no record of this commit")
        folder.mkdir(exist_ok=True)
        file.touch()
        verdicts = {test: entry["verdict"] for test, entry in Record(file).entries.items()}
        names_files = self.config.args_source is not pytest.Config.ArgsSource.TESTPATHS
        is_whole = not (names_files or self.config.getoption("ignore") or self.config.getoption("ignore_glob"))
        return {"file": str(file), "tree": tree, "verdicts": verdicts, "is_whole": is_whole}

    def _append(self, **entry: object) -> None:
        with self.file.open("ab", buffering=0) as file:
            file.write(f"\n{json.dumps(entry)}".encode())

    def pytest_configure_node(self, node) -> None:
        node.workerinput["recording"] = self.shared

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.collected.append(item.nodeid)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._append(test=report.nodeid, verdict="failed", tree=self.shared["tree"])
        if not report.passed:
            self.collected.append(report.nodeid)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if not self.worker or self.worker["workerid"] == "gw0":
            self._append(tests=self.collected, is_whole=self.shared["is_whole"])
        config.hook.pytest_deselected(items=[item for item in items if not self._is_due(item)])
        items[:] = filter(self._is_due, items)

    def _is_due(self, item: pytest.Item) -> bool:
        part, parts = self.config.getoption("part")
        if self.config.getoption("count") or zlib.crc32(find_group(item).encode()) % parts != part - 1:
            return False
        verdict = self.shared["verdicts"].get(item.nodeid)
        again = self.config.getoption("again")
        return verdict is None or again in (verdict, "all")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self.worker:
            return
        if report.failed:  # This includes an error in a fixture, and the crash of a worker.
            self.verdicts[report.nodeid] = "failed"
            # pytest prints the reason only at the end, which may be hours away.
            with self.file.with_suffix(".log").open("a") as log:
                print(f"== {report.nodeid} at {self.shared['tree']}", report.longreprtext, sep="\n", file=log)
        elif report.when == "call" and (report.passed or hasattr(report, "wasxfail")):
            self.verdicts[report.nodeid] = "passed"
        has_ended = report.failed or report.when == "teardown"
        if has_ended and report.nodeid in self.verdicts:
            self._append(test=report.nodeid, verdict=self.verdicts[report.nodeid], tree=self.shared["tree"])

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if not self.worker and exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            has_failed = Record(self.file).list_tests("failed")
            session.exitstatus = pytest.ExitCode.TESTS_FAILED if has_failed else pytest.ExitCode.OK

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        if not self.worker:
            config.get_terminal_writer().line(summarize(Record(self.file), self.file.stem))


def summarize(record: Record, tree: str) -> str:
    passed, failed, never_run = map(record.list_tests, ("passed", "failed", None))
    lines = []
    for title, tests in (("never run", never_run), ("failed", failed)):
        if len(tests) > LISTED_TESTS:
            folders = Counter("/".join(test.split("/")[:2]).partition("::")[0] for test in tests)
            lines += [f"{title}: {count} in {folder}" for folder, count in folders.items()]
        else:
            lines += [f"{title}: {test}" for test in tests]
    trees = Counter(record.entries[test]["tree"] for test in passed + failed)
    lines += [f"== {count} of the verdicts are from {other}" for other, count in trees.items() if other != tree]
    if not record.is_whole:
        lines.append("== only the files named so far are counted; to count all tests: ./check --full --count")
    lines.append(f"== {tree}: {len(passed)} passed, {len(failed)} failed, {len(never_run)} never run")
    return "\n".join(lines)


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("recording").addoption
    add("--part", type=parse_part, default=(1, 1), metavar="I/N", help="run only the I-th of N parts")
    add("--again", choices=("failed", "all"), help="repeat the selected tests that failed, or all of them")
    add("--continue", dest="continued", metavar="COMMIT", help="use the record of an earlier commit")
    add("--count", action="store_true", help="run no test, and count the verdicts")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Recording(config))
