"""A study loses no round when its whole process group receives a signal."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks.victims import until
from fedsim.study.execution.run_execution import open_study_folder

ENDLESS = """\
name: endless
rounds: 1000000
data: {dataset: quadratic, centers: [[0.0], [2.0], [6.0]], noise: 1.0}
model: {name: point, init: [4.0]}
client: {local_steps: 1, lr: 0.5}
compare: [{name: fedavg}, {name: mifa}]
"""


@pytest.mark.full
@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_signal_to_the_process_group_saves_all_active_runs(signum: signal.Signals, code: int, tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(ENDLESS)
    command = [sys.executable, "-m", "fedsim", "compare", "s.yaml", "--seeds", "1", "--parallel", "2", "--out", "all"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True, stderr=subprocess.PIPE, text=True) as study:
        rows = lambda: [path.read_text().count("\n") for path in tmp_path.glob("all/*/rounds.csv")]  # noqa: E731
        assert until(lambda: len(rows()) == 2 and min(rows()) > 3)
        os.killpg(study.pid, signum)
        _, errors = study.communicate()
    assert (study.returncode, "the same command again" in errors) == (code, True)
    ends = [json.loads(path.read_text()) for path in tmp_path.glob("all/*/summary.json")]
    assert [(end["status"], end["rounds"] >= 3) for end in ends] == [("interrupted", True)] * 2


@pytest.mark.slow
def test_workers_of_a_killed_study_save_their_runs_and_the_next_study_waits_for_that(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(ENDLESS)
    command = [sys.executable, "-m", "fedsim", "compare", "s.yaml", "--seeds", "1", "--parallel", "2", "--out", "all"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as study:
        try:
            assert until(lambda: sum(path.read_text().count("\n") > 3 for path in tmp_path.glob("all/*/*.csv")) == 2)
            study.kill()  # this process alone
            study.wait()
            with open_study_folder(tmp_path / "all", "unused"):
                ends = [json.loads(path.read_text()) for path in tmp_path.glob("all/*/summary.json")]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(study.pid, signal.SIGKILL)
    assert [(end["status"], end["rounds"] >= 3) for end in ends] == [("interrupted", True)] * 2
