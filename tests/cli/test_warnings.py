"""Warnings about runs without participants and options without effect; unusual names and terminal encodings."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from fedsim.cli import main

pytestmark = pytest.mark.slow

TOY: dict[str, Any] = {
    "name": "toy",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "engine": {"kind": "serial"},
}
UNIX = "client,start_s,end_s\n0,1700000000,1700003600\n1,1700001000,1700009000\n"
TRACE = {"kind": "trace", "file": "t.csv", "round_s": 60}
ESTIMATED = {"name": "fedvarp", "probabilities": "estimated"}
STOP = {"metric": "test_loss"}
EMPTY: dict[str, tuple[dict[str, Any], str]] = {
    "unix time": ({"participation": TRACE}, "the first window starts at 1700000000 s, after the last round at 300 s"),
    "past its end": (
        {"participation": TRACE | {"offset_s": 1.8e9, "cycle": False}},
        "the last window ends at 1700009000 s, before round 1 at 1800000000 s",
    ),
    "joins later": (
        {"participation": {"kind": "groups", "groups": [{"joins_at": 100, "process": {"kind": "full"}}]}},
        "the first group joins in round 100, after the last round 6",
    ),
    "empty cohorts": (
        {"participation": {"kind": "schedule", "cohorts": [[], []]}},
        "every listed cohort",
    ),
    "an empty part": (
        {"participation": {"kind": "all_of", "processes": [{"kind": "full"}, TRACE]}},
        "the first window starts at 1700000000 s",
    ),
    "deadline": (
        {"devices": {"steps_per_s": 0.001, "deadline_s": 1}},
        "the fastest device needs 2000 s for 2 steps, and deadline_s is 1",
    ),
}


def write(folder: Path, **sections: Any) -> str:
    (folder / "t.csv").write_text(UNIX)
    (folder / "s.yaml").write_text(json.dumps(TOY | sections, ensure_ascii=False), encoding="utf-8")
    return str(folder / "s.yaml")


@pytest.mark.parametrize("case", EMPTY)
def test_run_without_participants_is_reported_before_and_after(
    case: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    sections, why = EMPTY[case]
    scenario = write(tmp_path, **sections)
    assert main(["validate", scenario]) == 0
    assert f"warning: no client takes part in any of 6 rounds; {why}" in capsys.readouterr().err
    assert main(["run", scenario, "--out", str(tmp_path / "run")]) == 0
    output = capsys.readouterr()
    assert f"empty: no client took part in any of 6 rounds; {why}" in output.out
    assert why in json.loads((tmp_path / "run" / "summary.json").read_text())["empty"]


@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize(
    "command",
    [
        ["sweep", "--set", "sweep={seed: [1, 2]}"],
        ["compare", "--strategies", "fedavg,mifa", "--seeds", "1"],
        ["phase", "--x=client.lr=0.1,0.2", "--y=client.local_steps=1,2", "--family=mifa", "--seeds=2", "--probes=1"],
    ],
)
def test_study_without_participants_is_reported_before_and_after(
    command: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    name, *options = command
    scenario = write(tmp_path, **EMPTY["joins later" if name == "phase" else "unix time"][0])
    assert main([name, scenario, *options, "--parallel", "1", "--out", str(tmp_path / "all")]) == 0
    assert "warning: no client takes part in any of 6 rounds" in caplog.text
    assert "no client took part in any of 6 rounds" in capsys.readouterr().err


def test_empty_run_reports_how_many_clients_missed_the_deadline(tmp_path: Path) -> None:
    scenario = write(tmp_path, devices={"up_bytes_per_s": 0.001, "deadline_s": 1})
    assert main(["run", scenario, "-q", "--out", str(tmp_path / "run")]) == 0
    output = json.loads((tmp_path / "run" / "summary.json").read_text())["empty"]
    assert output == "no client took part in any of 6 rounds; 18 invited clients missed the deadline"


def test_run_with_participants_gets_no_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    scenario = write(tmp_path, participation=TRACE | {"offset_s": 1.7e9})
    assert main(["validate", scenario]) == 0
    assert main(["run", scenario, "--out", str(tmp_path / "run")]) == 0
    assert "no client t" not in "".join(capsys.readouterr())
    assert "empty" not in json.loads((tmp_path / "run" / "summary.json").read_text())


@pytest.mark.parametrize(
    ("sections", "why"),
    [
        ({"probe": {"every": 7}}, "probe.every: warning: the probe never runs, because the run ends after 6 rounds"),
        ({"uplink": {"codec": "none", "feedback": "ef14"}}, "uplink.feedback: warning: "),
        ({"memory": {"dtype": "int8"}}, "memory.dtype: warning: "),
        ({"memory": {"audit": 2}}, "memory.audit: warning: "),
        ({"strategy": ESTIMATED}, "strategy.probabilities: warning: has no effect with `normalise:"),
        ({"compare": [{"name": "slow", "rounds": 9}, ESTIMATED]}, "compare.1.probabilities: warning: has no effect"),
        ({"compare": [ESTIMATED | {"rounds": 9}]}, "compare.0.strategy.probabilities: warning: has no effect"),
        ({"stop": STOP | {"worse_than": [[7, 0.5]]}}, "stop.worse_than: warning: "),
        ({"stop": STOP | {"patience": 3}, "evaluate": {"every": 2}}, "stop.patience: warning: "),
    ],
)
def test_an_option_without_effect_is_reported(
    sections: dict[str, Any], why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["validate", write(tmp_path, **sections)]) == 0
    assert why in capsys.readouterr().err


def test_memory_options_apply_to_clustered_strategies(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    strategy = {"name": "ifca", "clusters": 2, "inner": "scaffold"}
    assert main(["validate", write(tmp_path, strategy=strategy, memory={"audit": 1})]) == 0
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "report run --out r.png",
        "profile s.yaml --rounds 2 --out profile",
        pytest.param("participation s.yaml --out plots", marks=pytest.mark.full),
        pytest.param("compare s.yaml --strategies fedavg,fedstale --seeds 1 --out all", marks=pytest.mark.full),
    ],
)
def test_dollar_sign_in_a_name_does_not_break_plots(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["run", write(tmp_path, name="budget $x^$"), "-q", "--out", "run"]) == 0
    assert main(command.split()) == 0


@pytest.mark.parametrize(
    "command", ["data", *(pytest.param(name, marks=pytest.mark.full) for name in ("participation", "run", "plan"))]
)
@pytest.mark.full
def test_unencodable_characters_are_replaced_on_a_latin_1_terminal(command: str, tmp_path: Path) -> None:
    scenario = write(tmp_path, name="β \N{GRINNING FACE}")
    done = subprocess.run(
        [sys.executable, "-m", "fedsim", command, scenario],
        env=os.environ | {"PYTHONIOENCODING": "latin-1"},
        cwd=tmp_path,
        capture_output=True,
        encoding="latin-1",
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "? ?" in done.stdout


@pytest.mark.usefixtures("quick_studies")
def test_repeated_sweep_reports_the_same_reason_for_divergence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = write(tmp_path, sweep={"client.lr": [0.1, 1.0e38]}, client={"local_steps": 20, "lr": 0.1})
    output = []
    for _ in range(2):
        assert main(["sweep", scenario, "-q", "--out", str(tmp_path / "all")]) == 6
        output.append(capsys.readouterr().err)
    assert output[0] == output[1]
    assert "diverged" in output[0]
