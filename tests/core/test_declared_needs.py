"""The mark `needs` leaves a test out with its reason, and an undeclared program fails the test that calls it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
TESTS = """
import os, subprocess
import pytest
from tests.declared import find_program

@pytest.mark.needs("pdflatex")
def test_declared():
    subprocess.run(["pdflatex"], check=True)
    subprocess.run([find_program("pdflatex")], check=True)
    subprocess.run(["make"], check=True)

def test_tolerant_script():
    subprocess.run("pdflatex || true", shell=True, check=True)

def test_absolute_path():
    subprocess.run([os.path.abspath("pdflatex")], check=True)

def test_own_environment():
    subprocess.run(["pdflatex"], env={"PATH": os.getcwd()}, check=True)

def test_unlisted_program():
    subprocess.run(["make"], check=True)

def test_path():
    find_program("pdflatex")

def test_innocent_of_pdflatex():
    pass

@pytest.mark.needs("openssl")
def test_missing():
    pass

@pytest.mark.needs("pdfltaex")
def test_misspelled():
    pass
"""


@pytest.mark.parametrize(("options", "missing"), [([], "SKIPPED"), (["--require-needs"], "ERROR")])
def test_outcomes_follow_the_declarations(options, missing, tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)
    for name in ("pdflatex", "make"):
        (tmp_path / name).write_text("#!/bin/sh\n")
        (tmp_path / name).chmod(0o755)
    # Some systems merge /usr/sbin with /usr/bin, so PATH alone would not hide openssl.
    program = "import pytest, tests.needs as needs; del needs.FOLDERS[1:]; pytest.main()"
    command = [sys.executable, "-c", program, "-v", "-p", "tests.declared", *options]
    env = {"PATH": tmp_path, "PYTHONPATH": Path(__file__).parents[2], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    env["FEDSIM_TEST_BARE_PATH"] = tmp_path / "empty"
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    assert dict(re.findall(r"^test_it.py::test_(\w+) (\w+)", output, re.MULTILINE)) == {
        "declared": "PASSED",
        "tolerant_script": "ERROR",
        "absolute_path": "ERROR",
        "own_environment": "ERROR",
        "unlisted_program": "FAILED",
        "path": "FAILED",
        "innocent_of_pdflatex": "PASSED",
        "missing": missing,
        "misspelled": "ERROR",
    }
    assert "needs openssl" in output
