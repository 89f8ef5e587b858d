"""All entries of a study measure the same metrics, and what was not measured is said to be so."""

import json
import os
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.metrics import METRICS
from fedsim.plugins import registrations
from fedsim.study.execution.cluster.file_transfer import InputFileUploader
from fedsim.study.execution.cluster.returned_runs import build_worker_scenario
from fedsim.study.execution.run_execution import ExecutableRun

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]
SCENARIO = {
    "name": "toy",
    "rounds": 3,
    "data": {"dataset": "synthetic", "clients": 4, "dimension": 5, "classes": 3, "examples": 24, "test_examples": 60},
    "model": "linear",
    "engine": {"kind": "serial", "nodes": 1},
    "checkpoint": {"every": 3},
}
RULE = """
from dataclasses import dataclass
from fedsim.metrics import Metric, register
from fedsim.strategies.fedstale import FedStale

register(Metric("max_weight", "1", "largest parameter", better="higher", of=lambda round: float(round.params.max())))

@dataclass(frozen=True, kw_only=True)
class Mine(FedStale):
    pass
"""
BOTH = ["fedavg", "./mine.py:Mine"]


@pytest.fixture(autouse=True)
def studies_train_their_own_runs():
    """Let studies copy runs, as they do outside the tests."""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(registrations, "_by_file", {})
    Path("mine.py").write_text(RULE)
    Path("s.yaml").write_text(json.dumps(SCENARIO))


def compare(strategies=BOTH, out="runs/study", seeds=1, **options):
    return fedsim.compare("s.yaml", strategies, seeds, out=out, **{"parallel": 1} | options)


def list_measuring(pattern):
    return ["max_weight" in pd.read_csv(path) for path in sorted(Path().glob(f"{pattern}/rounds.csv"))]


@pytest.mark.parametrize("parallel", [1, pytest.param(2, marks=pytest.mark.full)])
def test_the_baseline_measures_a_plugins_metric_and_later_runs_do_not(parallel):
    compare(["fedavg"], "runs/before")
    compare(parallel=parallel)
    compare(["fedavg"], "runs/after", seeds=2)
    fedsim.run("s.yaml", out="runs/alone")
    assert list_measuring("runs/study/*") == [True, True]
    assert [*list_measuring("runs/after/*"), *list_measuring("runs/alone")] == [False] * 3
    baselines = [fedsim.open_run(next(Path("runs", name).glob("fedavg*"))) for name in ("before", "study")]
    assert (
        len({(run.folder.name, run.summary["scenario_hash"], run.summary["params_sha256"]) for run in baselines}) == 1
    )


def test_sweeps_and_settings_share_metrics_too():
    fedsim.sweep(SCENARIO | {"sweep": {"strategy": BOTH}}, out="runs/sweep", parallel=1)
    Path("hook.py").write_text(RULE + "\nimport torch\ndef net(): return torch.nn.Linear(5, 3)\n")
    compare(["fedavg"], across={"model": ["linear", "./hook.py:net"]})
    assert list_measuring("runs/*/*") == [True] * 4


def test_every_entry_is_tuned_by_the_plugins_metric():
    tuning = compare(tune={"grid": {"client.lr": [0.1, 0.2]}, "metric": "max_weight", "seeds": 1}).tuning
    before = tuning.as_table().as_text()
    # The table ranks by what the trials declared, and not by what the process has loaded since.
    del METRICS["max_weight"]
    assert tuning.as_table().as_text() == before
    assert "higher is better" in before
    trials = pd.read_csv("runs/study/tuning.csv")
    assert ({*trials.metric}, trials.strategy.nunique()) == ({"max_weight"}, 2)


def test_the_baseline_keeps_the_metric_when_it_is_resumed_and_does_without_the_file(caplog):
    folder = compare().entries[0].outcome.folder
    rounds = fedsim.resume(folder, rounds=4).rounds
    assert [*rounds["round"][rounds.metric == "max_weight"]] == [1, 2, 3, 4]
    assert main(["verify", str(folder)]) == 0
    os.remove("mine.py")
    assert fedsim.resume(folder, rounds=5).status == "completed"
    assert "metrics.defined_in" in caplog.text


def test_a_cluster_gets_the_file_of_the_metric():
    scenario = fedsim.scenario.load(compare().entries[0].outcome.folder / "scenario.yaml")
    job = ExecutableRun(build_worker_scenario(scenario, "cpu"), Path("run"))
    assert [*InputFileUploader(lambda content: content).upload_files([job]).files] == [os.path.abspath("mine.py")]


def test_a_metric_that_fails_for_another_entry_does_not_fail_its_run(caplog):
    study = compare(["gossip", "./mine.py:Mine"])
    assert [entry.outcome.status for entry in study.entries] == ["completed"] * 2
    assert ["max_weight" in {*fedsim.load(entry.outcome.folder).metric} for entry in study.entries] == [False, True]
    assert caplog.text.count("max_weight: not measured") == 1


def test_two_definitions_of_one_name_are_reported(caplog):
    Path("other.py").write_text(RULE.replace("max()", "min()"))
    compare(["./mine.py:Mine", "./other.py:Mine"])
    assert "both register the metric max_weight" in caplog.text


@pytest.mark.parametrize(("seeds", "reached"), [(1, "–"), (2, "1/1")])
def test_an_earlier_run_without_the_metric_has_not_missed_its_target(seeds, reached, capsys, caplog):
    compare(["fedavg"])
    words = f"compare s.yaml --strategies {','.join(BOTH)} --seeds {seeds} --parallel 1 --out runs/study --details"
    assert main([*words.split(), "--target", "max_weight=0", "--metric", "max_weight"]) == 0
    printed = capsys.readouterr().out
    assert "not reached" not in printed + Path("runs/study/table.md").read_text()
    assert ["FedAvg", reached] in [line.split()[:2] for line in printed.splitlines()]
    assert "--overwrite" in caplog.text
    costs = pd.read_csv("runs/study/target.csv")
    assert costs.reached.isna().tolist() == [True] + [False] * (2 * seeds - 1)
    assert main([*words.split(), "--overwrite"]) == 0
    assert all(list_measuring("runs/study/*"))
