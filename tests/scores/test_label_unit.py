"""Under `scale_label`, scores are in the label's unit, and runs with scores in standard deviations say so."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, scenario_hash
from tests.compat.conftest import extract
from tests.scores.conftest import describe, train

pytestmark = pytest.mark.slow

DATA = {"path": "rows.csv", "test_path": "test.csv", "label": "y", "client": "site", "features": ["a"]}
DATA |= {"normalize": "client", "scale_label": True}
PLUGINS = """
import torch
from fedsim.core import EvaluationHook, Examples

def late(output, y):
    return (y > 150).double()

def rmse(output, y):
    return y

def error(output, y):
    return (output - y).abs()

def quantiles(output, y):
    miss = y[:, None] - output
    return torch.maximum(torch.tensor([0.1, 0.9]) * miss, torch.tensor([-0.9, -0.1]) * miss).mean(1)

def below(output, y):
    return (y <= output[:, 1]).float()

def two_outputs():
    return torch.nn.Linear(1, 2)

class Scores(EvaluationHook):
    def evaluate(self, server, test):
        return {
            "again": server.score(Examples(test.x.copy(), test.y.copy()))["mae"],
            "held": server.score(server.examples)["mae"],
            "test_rmse": server.score(Examples(test.x[:8], test.y[:8])).get("mae", -1),
        }
"""


@pytest.fixture(autouse=True)
def test_rows(in_empty_folder):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"site": np.arange(600) % 4, "a": rng.normal(size=600)})
    rows["y"] = (150 + (1 + rows.site) * (9 * rows.a + rng.normal(size=600))).round()
    rows["z"] = 5000 * rows.site - 300 * rows.a
    rows[:480].to_csv("rows.csv", index=False)
    rows[480:].to_csv("test.csv", index=False)
    Path("mine.py").write_text(PLUGINS)
    return rows[480:].reset_index(drop=True)


def regress(data=None, **keys):
    usual = {"model": "linear-regression", "rounds": 3, "client": {"local_steps": 4, "lr": 0.05}}
    return describe(DATA | (data or {}), **usual | keys)


def test_a_comparison_prints_the_labels_unit(quick_studies, capsys):
    data = {"normalize": None, "features": ["a"], "label": "minutes", "test_path": None}
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"site": np.arange(800) % 4, "a": rng.normal(size=800)})
    rows.assign(minutes=150 + 90 * rows.a + 10 * rng.normal(size=800)).to_csv("rows.csv", index=False)
    Path("s.yaml").write_text(json.dumps(regress(data, rounds=20, compare=["fedavg", "fedprox"])))
    assert main(["compare", "s.yaml", "--seeds", "1", "--parallel", "1", "--out", "study"]) == 0
    for text in capsys.readouterr().out, Path("study/table.md").read_text():
        assert re.search(r"FedAvg\W+[6-9]\.\d", text)
        assert "in standard deviations" not in text


@pytest.mark.parametrize(("normalize", "kernel"), [("client", "auto"), ("channel", "torch")])
def test_all_scores_are_those_of_the_predictions(test_rows, normalize, kernel):
    metrics = ["rmse", "mae", "mse", "r2", "./mine.py:late", "./mine.py:error", "torchmetrics:MeanAbsoluteError"]
    evaluate = {"clients": "all", "batch_size": 7, "personal_epochs": 1, "personal_lr": 1e-12}
    client = {"local_steps": 4, "lr": 0.05, "kernel": kernel}
    run = train(regress({"normalize": normalize}, task={"metrics": metrics}, evaluate=evaluate, client=client))
    errors = run.predict("test.csv").prediction - test_rows.y
    mae = errors.abs().mean()
    mse = (errors**2).mean()
    expected = {"rmse": mse**0.5, "mae": mae, "mse": mse, "r2": 1 - mse / test_rows.y.var(ddof=0)}
    # Many labels equal the threshold, so they must arrive without a rounding error.
    expected |= {"late": (test_rows.y > 150).mean(), "error": mae, "mean_absolute_error": mae}
    assert {name: run.final[f"test_{name}"] for name in expected} == pytest.approx(expected, rel=1e-5)
    by_client = (errors**2).groupby(test_rows.site).mean() ** 0.5
    np.testing.assert_allclose(run.clients[["rmse", "personal_rmse"]].T, [by_client] * 2, rtol=1e-5)
    assert run.final["test_loss"] < 1 < mse


@pytest.mark.parametrize(
    ("data", "keys"),
    [
        ({"label": ["y", "z"]}, {"evaluate": {"clients": "all", "held_out": 0.25}}),
        ({"test_per_client": 0.2}, {"evaluate": {"clients": "all"}, "personal": "ditto"}),
        ({}, {"evaluate": {"clients": "all"}, "strategy": {"name": "gossip", "preset": "churn"}}),
        ({}, {"evaluate": {"clients": "all"}, "validation": 0.2}),
        ({}, {"evaluate": {"clients": "all"}, "pooled": True}),
        ({}, {"evaluate": {"clients": "all", "shared_test": True}}),
        ({"window": 3, "test_path": None}, {"evaluate": {"clients": "all"}}),
    ],
)
def test_every_error_grows_with_the_unit_and_nothing_else_changes(data, keys):
    before = train(regress(data, **keys))
    for name in "rows.csv", "test.csv":
        rows = pd.read_csv(name)
        rows.assign(y=1024 * rows.y, z=1024 * rows.z).to_csv(name, index=False)
    after = train(regress(data, **keys))
    assert after.summary["params_sha256"] == before.summary["params_sha256"]
    assert "client_mae_mean" in after.final
    factors = {name: 1024 if "mae" in name else 1024**2 if "mse" in name else 1 for name in before.final}
    assert after.final == pytest.approx({name: factor * before.final[name] for name, factor in factors.items()})
    if "window" in data:
        assert after.summary["forecast"]["last_value"]["mae"] == 1024 * before.summary["forecast"]["last_value"]["mae"]


def test_the_hosts_give_the_serial_engines_bits(monkeypatch, quick_hosts):
    scenario = regress(evaluate={"clients": "all", "batch_size": 16}, personal="ditto")
    serial = train(scenario | {"engine": {"kind": "serial", "nodes": 2}}).final
    monkeypatch.setattr(
        "fedsim.engine.experiment.host_evaluation.EvaluationOnWorkers.should_evaluate_on_hosts", lambda *_: True
    )
    assert train(scenario | {"engine": {"kind": "processes", "nodes": 2, "hosts": 2}}).final == serial


def test_a_run_stops_at_a_target_in_the_labels_unit():
    run = train(regress(rounds=30, stop={"metric": "test_mae", "target": 4}))
    assert 1 < run.summary["rounds"] < 30
    assert 1 < run.final["test_mae"] <= 4


def test_several_outputs_for_one_label_stay_scaled_with_their_targets():
    task = {"loss": "./mine.py:quantiles", "metrics": ["./mine.py:below"]}
    scores = [
        train(regress({"scale_scores": scaled}, model="./mine.py:two_outputs", task=task)).final["test_below"]
        for scaled in (False, True)
    ]
    assert 0.1 < scores[0] == scores[1]


@pytest.mark.parametrize("normalize", ["channel", "client"])
def test_a_hook_scores_in_the_labels_unit_where_that_is_known(test_rows, normalize):
    keys = {"evaluate": {"hooks": ["./mine.py:Scores"]}, "server": {"examples": 40}}
    run = train(regress({"normalize": normalize}, **keys))
    first = (run.predict("test.csv").prediction - test_rows.y)[:8].abs().mean()
    assert run.final["again"] == run.final["test_mae"] == pytest.approx(run.final["held"], rel=0.5)
    assert run.final["test_rmse"] == pytest.approx(first if normalize == "channel" else -1, rel=1e-5)


def test_a_users_metric_keeps_the_name_rmse(test_rows):
    run = train(regress(task={"metrics": ["./mine.py:rmse"]}))
    assert run.final["test_rmse"] == pytest.approx(test_rows.y.mean())


def test_the_unit_is_part_of_the_hash_and_needs_a_scaled_label():
    hashes = [scenario_hash(from_dict(regress({"scale_scores": one}))) for one in (None, False, True)]
    assert hashes[0] == hashes[1] != hashes[2]
    with pytest.raises(ScenarioError, match=r"data\.scale_scores"):
        train(regress({"scale_label": False, "scale_scores": True}))


def test_a_stored_run_keeps_its_unit_and_is_not_ranked_against_a_new_one(monkeypatch):
    members = "project/data/meters.csv", "project/runs/windows"
    extract("0.12", "stored", Path(), *members)
    monkeypatch.chdir("project")
    old = fedsim.open_run("runs/windows")
    assert "test mae, in standard deviations" in fedsim.table(old.folder, metric="test_mae", format="text")
    assert "in standard" in fedsim.figure(old.folder, y="test_mae").axes[0].get_ylabel()
    assert "in standard deviations" in old._repr_html_()
    new = fedsim.run("runs/windows/scenario.yaml", folder=str(Path.cwd()), data__scale_scores=False, out="new")
    assert new.final["test_loss"] == pytest.approx(old.final["test_mse"], rel=1e-3) != new.final["test_mse"]
    both = fedsim.table([old.folder, new.folder], rows="data.scale_scores", metric="test_mae")
    assert both["test_mae", "best"].tolist() == [False, False]
    assert "partly in standard deviations" in both.attrs["notes"][0]
    assert "*" not in fedsim.figure([old.folder, new.folder], target="test_mae=100").get_label()
    resumed = fedsim.resume(shutil.copytree(old.folder, "runs/longer"), rounds=old.summary["rounds"] + 2)
    assert resumed.final["test_mse"] == pytest.approx(resumed.final["test_loss"])
    assert "in standard deviations" in fedsim.table(resumed.folder, metric="test_mae", format="text")
