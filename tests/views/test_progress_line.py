"""One progress line covers a comparison's tuning and its seeds."""

import re
import sys

import pytest

from fedsim.cli import main
from fedsim.cli.study import progress_line
from tests.cli.test_compare import scenario  # noqa: F401


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_terminal_counts_trials_and_seeds_on_one_line(scenario, tmp_path, capsys, monkeypatch):  # noqa: F811
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    command = [
        "compare",
        scenario,
        "--tune=client.lr=0.1,0.5",
        "--tune-seeds=1",
        "--parallel=1",
        f"--out={tmp_path / 'o'}",
    ]
    # The first call trains four trials and two runs of 12 rounds, and the second only two more runs.
    for seeds, total in ((1, "72"), (2, "24")):
        assert main([*command, f"--seeds={seeds}"]) == 0
        printed = capsys.readouterr().err
        assert {*re.findall(r"of (\d+) rounds [^\n\r]* left\r", printed)} == {total}
        assert printed.endswith("\x1b[K\r")


def test_a_log_gets_the_line_now_and_then(tmp_path, capsys, monkeypatch):
    now = 0
    monkeypatch.setattr(progress_line, "monotonic", lambda: now)
    with progress_line.ProgressLine().showing() as progress:
        progress.expect(100)
        for now in range(1, 70):
            progress.add(tmp_path / str(now), 1, resumes=False)
            progress.finish(tmp_path / str(now))
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["30", "60"]
