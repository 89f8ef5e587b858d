"""A pytest plugin for the mark `needs`: leave out a test whose needs are not met, and fail one that hides a need.

During a test, each optional program that it has not declared is replaced on PATH by a stand-in that records the call.
That also reaches scripts and workers. `Popen` is watched too, because a test may bypass PATH with an absolute path or
an environment of its own. A test that needs a program's path gets it from `find_program`.

In CI, `FEDSIM_TEST_BARE_PATH` is the PATH of a test without needs, which also hides the programs that `needs.py` lacks.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections import Counter
from functools import cache, wraps
from pathlib import Path

import pytest

from tests.needs import NEEDS, STAND_INS, explain_missing

IMPLIED = {"browser": ("chromium",), "cluster": ("root", "linux", "ip")}
"""Marks that stand for needs."""
_undeclared: set[str] = set()
_explain_missing = cache(explain_missing)


def find_program(name):
    if name in _undeclared:
        _fail(name)
    return NEEDS[name].find()


def _fail(name):
    pytest.fail(f'the test uses {name}; declare it with @pytest.mark.needs("{name}")', pytrace=False)


def list_needs(item):
    return sorted({name for mark in item.iter_markers("needs") for name in mark.args})


def pytest_addoption(parser):
    parser.addoption("--require-needs", action="store_true", help="fail the tests whose needs are not met")


def pytest_configure(config):
    config.addinivalue_line(
        "markers", "needs(*names): needs root, linux, torchscript, history, or another name of tests/needs.py"
    )
    config.pluginmanager.register(Guard(config))


def pytest_itemcollected(item):
    for mark, names in IMPLIED.items():
        if item.get_closest_marker(mark):
            item.add_marker(pytest.mark.needs(*names))


def pytest_terminal_summary(terminalreporter):
    skipped = terminalreporter.stats.get("skipped", ())
    for reason, count in Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped).most_common():
        terminalreporter.line(f"{count:4} left out: {reason}")


class Guard:
    """Keeps one link on PATH, which points to the stand-ins for the current test."""

    def __init__(self, config):
        folder = tempfile.TemporaryDirectory(prefix=STAND_INS)
        self.link = Path(folder.name, "current")
        self.calls = Path(folder.name, "calls")
        self.test_patch = pytest.MonkeyPatch()
        patch = pytest.MonkeyPatch()
        patch.setenv("PATH", str(self.link), prepend=os.pathsep)
        patch.setattr(subprocess.Popen, "__init__", self.watch(subprocess.Popen.__init__))
        config.add_cleanup(folder.cleanup)
        config.add_cleanup(patch.undo)

    def watch(self, start):
        needs = {os.path.realpath(path): name for name, need in NEEDS.items() for path in need.list_paths()}

        @wraps(start)
        def record_and_start(process, args, *arguments, **options):
            program = args if isinstance(args, str | bytes | os.PathLike) else args[0]
            folders = (options.get("env") or os.environ).get("PATH", os.defpath)
            path = shutil.which(os.fsdecode(program), path=os.fsdecode(folders))
            if path and (name := needs.get(os.path.realpath(path))) in _undeclared:
                self.calls.write_text(name)
            start(process, args, *arguments, **options)

        return record_and_start

    def hide_all_but(self, declared):
        _undeclared.update(NEEDS.keys() - declared)
        folder = self.link.with_name("-".join(["except", *declared]))
        if not folder.exists():
            folder.mkdir()
            for name in _undeclared:
                for path in NEEDS[name].list_paths():
                    stand_in = folder / Path(path).name
                    stand_in.write_text(f"#!/bin/sh\necho {name} >> {shlex.quote(str(self.calls))}\nexit 127\n")
                    stand_in.chmod(0o755)
        self.link.symlink_to(folder)
        if not declared and (bare := os.environ.get("FEDSIM_TEST_BARE_PATH")):
            self.test_patch.setenv("PATH", f"{self.link}{os.pathsep}{bare}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        declared = list_needs(item)
        if unknown := set(declared) - {"root", "linux", "torchscript", "history", "heart-disease", *NEEDS}:
            pytest.fail(f"add {', '.join(unknown)} to NEEDS in tests/needs.py", pytrace=False)
        if missing := [text for text in map(_explain_missing, declared) if text]:
            # A newcomer may lack a program. CI installs them all, so there a skip would lose the test.
            stop = pytest.fail if item.config.getoption("require_needs") else pytest.skip
            stop(f"needs {' and '.join(missing)}")
        self.hide_all_but(declared)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self):
        # A shared fixture may end after a test that does not use it.
        self.link.unlink(missing_ok=True)
        _undeclared.clear()
        try:
            yield
        finally:
            self.test_patch.undo()
        if self.calls.exists():
            name = self.calls.read_text().split()[0]
            self.calls.unlink()
            _fail(name)
