"""A trial that fails ranks last, unless the method is broken or the machine is to blame."""

import json
from pathlib import Path

import pytest
import yaml

from fedsim.cli import main

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

RULE = """\
import errno, os, signal
from dataclasses import dataclass
from pathlib import Path
from fedsim.core import ClusterLostError, LinearSum, Rule

def kill(times):
    with open({folder!r} + "/kills", "a") as file:
        file.write("x")
    if len(Path({folder!r}, "kills").read_text()) <= times:
        os.kill(os.getpid(), signal.SIGKILL)

@dataclass(frozen=True, kw_only=True)
class Mine(Rule):
    def start(self, params, population):
        return population
    def ask(self, state, cohort):
        return {{"update": LinearSum(state.weights[cohort.clients])}}
    def step(self, state, cohort, sums):
        if self.server_lr > {limit} and not Path({folder!r}, "mended").exists():
            {fault}
        return state, sums["update"]
"""
STUDY = {
    "name": "toy",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "engine": {"kind": "serial", "nodes": 1},
    "compare": ["./mine.py:Mine"],
    "tune": {"budget": 4, "grid": {"client.lr": [0.1], "strategy.server_lr": [1, 4]}},
    "seeds": 1,
}
SINGULAR = 'raise ArithmeticError("singular matrix")'
NON_FINITE = 'return state, sums["update"] * float("nan")'


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys, caplog):
    monkeypatch.chdir(tmp_path)

    def run(fault, *options, limit=2):
        Path("mine.py").write_text(RULE.format(fault=fault, limit=limit, folder=str(tmp_path)))
        Path("s.yaml").write_text(yaml.safe_dump(STUDY))
        code = main(["compare", "s.yaml", "--out", "study", *(options or ("--parallel", "1"))])
        return code, " ".join("".join(capsys.readouterr()).split())

    return run


def read_tuning():
    return json.loads(Path("study/comparison.json").read_text())["tuning"]


@pytest.mark.parametrize(
    ("fault", "options", "cause"),
    [
        (SINGULAR, (), "singular matrix"),
        (NON_FINITE, (), "not finite"),
        ("kill(99)", ("--parallel", "2"), "SIGKILL"),
    ],
)
def test_a_failed_trial_ranks_last_and_is_named_once(compare, fault, options, cause):
    code, said = compare(fault, *options)
    assert (code, said.count(cause)) == (0, 1)
    tried = read_tuning()["tried"]
    (failed,) = (trial for trial in tried if cause in trial.get("failure", ""))
    assert (failed["values"]["strategy.server_lr"], failed["picked"], len(tried)) == (4, False, 4)
    assert cause in Path("study/table.md").read_text()


def test_a_worker_that_is_killed_once_costs_no_trial(compare):
    assert compare("kill(1)", "--parallel", "2")[0] == 0
    assert Path("kills").exists()
    assert not any("failure" in trial for trial in read_tuning()["tried"])


def test_a_method_whose_first_trials_all_raise_stops_the_study(compare):
    code, said = compare(SINGULAR, limit=0)
    assert (code, said.count("singular matrix")) == (3, 1)
    assert len([*Path("study/tuning").glob("*/scenario.yaml")]) == 2
    assert not Path("study/comparison.json").exists()


def test_a_rule_that_overflows_in_all_first_trials_gets_smaller_rates(compare):
    assert compare(f"if state.local_training.lr > 0.05: {NON_FINITE}", limit=0)[0] == 0
    (picked,) = (trial for trial in read_tuning()["tried"] if trial["picked"])
    assert picked["values"] == {"client.lr": 0.025, "strategy.server_lr": 1}


@pytest.mark.parametrize(
    "fault", ["raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))", 'raise ClusterLostError("gone")']
)
def test_a_fault_of_the_machine_is_no_score_and_the_study_continues(compare, fault):
    code, said = compare(fault)
    assert code != 0
    assert "repeat" in said
    finished = {path: path.read_bytes() for path in Path("study/tuning").glob("*lr-1-*/summary.json")}
    assert finished
    Path("mended").touch()
    assert compare(fault)[0] == 0
    assert not any("failure" in trial for trial in read_tuning()["tried"])
    assert all(path.read_bytes() == content for path, content in finished.items())
