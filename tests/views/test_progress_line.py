"""A comparison's progress names its phase, has a line for each tuned method, and a time that rests on finished runs."""

import re
import sys

import pytest

from fedsim.cli import main
from fedsim.cli.study import progress_line
from fedsim.study.cards import progress as counting
from fedsim.study.cards.progress import Kind, Progress
from tests.cli.test_compare import scenario  # noqa: F401


@pytest.fixture
def compare(scenario, tmp_path, capsys, quick_studies):  # noqa: F811
    def run(*options):
        tuning = ["--tune=client.lr=0.1,0.5", "--tune-seeds=1"]
        assert main(["compare", scenario, *tuning, "--parallel=1", f"--out={tmp_path / 'o'}", *options]) == 0
        return capsys.readouterr().err

    return run


@pytest.mark.slow
def test_a_terminal_shows_the_trials_and_then_the_final_runs(compare, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    during, _, after = compare("--seeds=1").partition("picked for")
    first, *_, last = re.findall(r"(?s)\x1b\[\?7l(.*?)\x1b\[\?7h\x1b\[3A\r", during)
    assert first.startswith("Tuning: 0 of 4 trials")
    assert "left" not in first
    assert last.startswith("Tuning: 4 of 4 trials")
    assert len(re.findall(r"2 of 2 +\d\S*  client.lr=0\.[15]", last)) == 2
    assert re.findall(r"Final runs: (\d) of 2", after)[-1] == "2"
    assert after.endswith("\r\x1b[J")
    assert "Final runs: 4 of 4" in compare("--seeds=2")


@pytest.mark.slow
def test_redirected_output_has_the_same_as_plain_lines(compare):
    printed = compare("--seeds=1")
    assert not {"\x1b", "\r"} & {*printed}
    assert re.findall(r"^(\w[\w ]+: \d of \d)", printed, re.MULTILINE) == [
        "Tuning: 0 of 4",
        "Tuning: 4 of 4",
        "Final runs: 0 of 2",
    ]
    assert "best test loss" in printed
    assert "Tuning" not in compare("--seeds=1")
    assert not compare("--seeds=1", "--quiet", "--overwrite")


def test_a_log_gets_the_line_now_and_then(tmp_path, capsys, monkeypatch):
    now = 0
    monkeypatch.setattr(progress_line, "monotonic", lambda: now)
    with progress_line.ProgressLine().showing() as progress:
        progress.begin_runs("Final runs", 100)
        for now in range(1, 70):
            progress.add(tmp_path / str(now), 1, resumes=False)
            progress.finish(tmp_path / str(now))
            progress.report()
    assert [line.split()[2] for line in capsys.readouterr().err.splitlines()] == ["30", "60"]


# A run is (method, rounds, seconds for each round).
FAST, SLOW, TRIAL = ("a", 50, 0.01), ("b", 50, 0.2), ("a", 5, 0.01)
STUDIES = {
    "slow start": (20, [FAST] * 200),
    "unequal methods": (5, [SLOW, FAST, *[SLOW] * 9, *[FAST] * 30]),
    "short trials": (5, [*[TRIAL] * 200, *[("a", 500, 0.01)] * 10]),
}


@pytest.mark.parametrize(("start_s", "runs"), STUDIES.values(), ids=STUDIES)
def test_the_remaining_time_is_within_a_factor_of_two(start_s, runs, tmp_path, monkeypatch):
    now = 0.0
    monkeypatch.setattr(counting, "monotonic", lambda: now)
    reports = []
    progress = Progress(lambda text: reports.append((now, text)), 0)
    progress.expect(Kind((method,), rounds) for method, rounds, _ in runs)
    now += start_s
    for index, (method, rounds, round_s) in enumerate(runs):
        (folder := tmp_path / str(index)).mkdir()
        progress.add(folder, rounds, resumes=False, method=(method,))
        lines = ["round,round_s\n", *(f"{k + 1},{round_s}\n" for k in range(rounds))]
        if not index:
            (folder / "rounds.csv").write_text("".join(lines[:-1]))
            progress.report()
            assert "left" not in reports[-1][1]
        (folder / "rounds.csv").write_text("".join(lines))
        now += 0.15 + rounds * round_s
        progress.finish(folder)
    judged = [(now - at, text) for at, text in reports if at > now / 5 and now - at > 2]
    assert judged
    for left, text in judged:
        *minutes, seconds = map(int, re.search(r"about ([\d:]+)( s)? left", text)[1].split(":"))
        assert left / 2 <= 60 * sum(minutes) + seconds <= 2 * left


def test_no_time_is_shown_while_a_waiting_method_has_not_been_timed(tmp_path):
    reports = []
    progress = Progress(reports.append, 0)
    for index, method in enumerate("aabb"):
        progress.add(tmp_path / str(index), 10, resumes=False, method=(method,))
    for index in range(3):
        progress.finish(tmp_path / str(index))
    assert ["left" in text for text in reports] == [False, False, True]
