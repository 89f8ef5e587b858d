"""A resume, a branch and a tuned study survive a kill or a full disk at any step, in an original and in a copy."""

import os
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

pytestmark = pytest.mark.faults

CASES = product(("resume", "branch", "study"), ("original", "copy"), ("kill", "full"), [1])


@pytest.mark.parametrize(
    ("command", "place", "fault", "stride"),
    [("resume", "copy", "kill", 4), *(pytest.param(*case, marks=pytest.mark.full) for case in CASES)],
)
def test_the_command_continues_to_the_uninterrupted_result(command, place, fault, stride, tmp_path):
    script = [sys.executable, "-P", Path(__file__).with_name("every_step.py"), command, place, fault, str(stride)]
    done = subprocess.run(
        script, cwd=tmp_path, env=os.environ | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert int(done.stdout) > 3
