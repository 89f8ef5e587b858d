"""`./check --full` records verdicts and continues, shown on a tiny repository."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
TESTS = """
import os, pytest

@pytest.fixture
def broken_end():
    yield
    assert "FIXED" in os.environ

def test_passes():
    with open("ran.log", "a") as log:
        log.write("x")

def test_fails():
    assert "FIXED" in os.environ

def test_ends_badly(broken_end):
    pass

def test_needs_a_program():
    if "FIXED" not in os.environ:
        pytest.skip("missing")

def test_is_killed():
    if "KILL" in os.environ:
        os._exit(9)
"""


def commit():
    subprocess.run(["git", "add", "."], check=True)
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", "commit", "-qm", "a"], check=True)


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)
    Path("pytest.ini").write_text("[pytest]\ntestpaths = .\n")
    Path(".gitignore").write_text("*.log\n__pycache__\n")
    Path("test_a.py").write_text(TESTS)
    Path("test_c.py").write_text("def test_other(): pass\n")
    commit()


def check(*arguments, **variables):
    """Return the exit code, and the counts of passed, failed and never run."""
    plugins = ["-p", "xdist", "-p", "tests.recording", "-p", "no:cacheprovider"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    # Without a folder of its own, pytest would end by deleting the gigabytes that earlier runs have left.
    command = [sys.executable, "-m", "pytest", *plugins, "--basetemp=.git/tmp", *arguments]
    done = subprocess.run(command, env=environment | variables, capture_output=True, text=True)
    last_line = done.stdout.strip().rpartition("\n")[2]
    return done.returncode, *(int(word) for word in last_line.partition(": ")[2].split() if word.isdigit())


def test_a_killed_run_continues_and_a_fix_repeats_only_what_is_due():
    assert check(KILL="1")[0] == 9
    (log,) = Path(".git/full-checks").glob("*.log")
    assert 'assert "FIXED" in os.environ' in log.read_text()
    assert check() == (1, 3, 2, 1)
    assert check("--count") == (1, 3, 2, 1)
    Path("fix.txt").write_text("fix")
    commit()
    assert check("--continue", "HEAD~", "--again", "failed", FIXED="1") == (0, 6, 0, 0)
    assert Path("ran.log").read_text() == "x"


@pytest.mark.full
def test_parts_cover_each_test_once_and_a_crashed_worker_fails_its_test():
    first = check("--part", "1/2", "-n", "2", FIXED="1", KILL="1")
    assert 0 < first[3] < 6
    assert check("--part", "2/2", "-n", "2", FIXED="1", KILL="1") == (1, 5, 1, 0)
    assert Path("ran.log").read_text() == "x"
    assert check("-k", "passes or killed", "--again", "all") == (0, 6, 0, 0)
    assert Path("ran.log").read_text() == "xx"


@pytest.mark.full
def test_verdicts_belong_to_one_state_of_the_files():
    assert check("test_c.py") == (0, 1, 0, 0)
    assert check("--count") == (0, 1, 0, 5)
    Path("test_e.py").write_text("import no_such_module\n")
    assert check("--count")[1:] == (0, 1, 6)
    assert check("--continue", "HEAD", "--count")[1:] == (1, 1, 5)
    Path("test_e.py").write_text("def test_new(): pass\n")
    assert check("--continue", "HEAD", "test_e.py") == (0, 2, 0, 5)


@pytest.mark.full
@pytest.mark.parametrize("arguments", [("--part", "3/2"), ("--continue", "nowhere"), ("--continue", "HEAD")])
def test_a_wrong_part_or_commit_is_refused(arguments):
    assert check(*arguments) == (pytest.ExitCode.USAGE_ERROR,)
