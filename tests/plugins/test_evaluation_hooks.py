"""Evaluation hooks: their metrics reach every output and survive a resume, and they do not affect training."""

import pandas as pd
import pytest

import fedsim
from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.scenario import hash_input_files, scenario_hash
from fedsim.study.execution.run_execution import compute_run_hash

HOOKS = """
import numpy as np
from fedsim.core import Examples

def shifted(server, test, by: int = 1):
    labels = (test.y + by * server.round) % 10
    return {"shifted_accuracy": server.score(Examples(test.x, labels))["accuracy"], "draw": np.random.normal()}

class Again:
    def evaluate(self, server, test):
        correct = server.predict(test.x).argmax(1).numpy() == test.y
        return {"again": correct.mean(), **({"only_early": 1} if server.round == 1 else {})}

def failing(server, test):
    return {"x": 1 / 0}

def clashing(server, test):
    return {"round": 1}

def short(server):
    return {}
"""
BASE = {
    "name": "s",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 5, "lr": 0.5},
    "engine": "serial",
    "checkpoint": {"every": 2},
}
EVALUATE = {"every": 1, "hooks": [{"name": "./hooks.py:shifted", "by": 5}, {"name": "./hooks.py:Again"}]}
NAMES = ["again", "draw", "only_early", "shifted_accuracy"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def hooks(tmp_path, monkeypatch):
    (tmp_path / "hooks.py").write_text(HOOKS)
    monkeypatch.chdir(tmp_path)


def test_metrics_are_correct_and_survive_a_resume():
    whole = fedsim.run(BASE, evaluate=EVALUATE, out="whole")
    table = pd.read_csv("whole/rounds.csv", index_col="round")
    assert table["again"].tolist() == pytest.approx(table["test_accuracy"].tolist())
    assert (table["shifted_accuracy"] == table["test_accuracy"]).tolist() == [False, True, False, True]
    assert fedsim.run(BASE, out="plain").summary["params_sha256"] == whole.summary["params_sha256"]

    fedsim.run(BASE, evaluate=EVALUATE, rounds=2, out="parts")
    resumed = fedsim.resume("parts", rounds=4)
    again = pd.read_csv("parts/rounds.csv", index_col="round")
    assert again.columns.tolist() == table.columns.tolist()
    assert again[NAMES].equals(table[NAMES])
    assert resumed.final == whole.final
    assert resumed.rounds.query("metric == 'again'")["round"].tolist() == [0, 1, 2, 3, 4]


@pytest.mark.full
def test_metrics_appear_in_comparisons_and_figures(tmp_path):
    scenario = BASE | {"rounds": 2, "evaluate": EVALUATE, "figure": {"y": ["shifted_accuracy"]}}
    fedsim.compare(scenario, ["fedavg", "mifa"], seeds=1, out="study")
    assert "shifted accuracy" in (tmp_path / "study" / "table.md").read_text()
    assert (tmp_path / "study" / "figure.pdf").stat().st_size


def test_edited_hook_changes_the_run_of_a_study_but_not_the_scenario_hash(tmp_path):
    def compute_hashes():
        scenario = read(BASE | {"evaluate": EVALUATE}, {})
        return scenario_hash(scenario), compute_run_hash(scenario, hash_input_files(scenario))

    before = compute_hashes()
    (tmp_path / "hooks.py").write_text(HOOKS + "\nEDITED = True\n")
    after = compute_hashes()
    assert before[0] == after[0] == scenario_hash(read(BASE, {}))
    assert before[1] != after[1]


@pytest.mark.parametrize(("name", "line"), [("failing", 15), ("clashing", 17)])
def test_faulty_hook_is_reported_with_its_line(name, line):
    with pytest.raises(PluginError, match=rf"hooks\.py:{line}\b"):
        fedsim.run(BASE, evaluate={"hooks": [{"name": f"./hooks.py:{name}"}]}, out="run")


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"evaluate": {"hooks": [{"name": "./hooks.py:short"}]}}, "evaluate.hooks.0.name"),
        ({"evaluate": {"hooks": [{"name": "./hooks.py:shifted", "bye": 1}]}}, "evaluate.hooks.0.bye"),
        ({"figure": {"y": ["shifted_accuracy"]}}, "figure.y"),
    ],
)
def test_invalid_hooks_are_rejected_before_training(settings, key):
    with pytest.raises(ScenarioError) as error:
        read(BASE | settings, {})
    assert [problem.key for problem in error.value.problems] == [key]


def test_an_error_names_a_hook_by_its_position_in_the_scenario():
    data = BASE["data"] | {"partition": {"kind": "rotation", "angles": [0, 90]}}
    with pytest.raises(PluginError, match=r"evaluate\.hooks\.0 "):
        fedsim.run(BASE | {"data": data}, evaluate={"hooks": [{"name": "./hooks.py:shifted"}] * 2}, out="run")
