"""`strategy: auto` stands for explicit values, yields to the user's, and refuses where it has trailed tuning."""

import json

import numpy as np
import pandas as pd
import pytest
from torch import nn

import fedsim
import fedsim.flower
from fedsim.analysis.tuning import CHOSEN_BY_AUTO
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, get_value_sources, load, override, scenario_hash
from tests.flower.superlink import SuperLink, deploy, descend

BASE = {
    "name": "auto",
    "rounds": 30,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "mlp", "hidden": [8]},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "engine": {"kind": "serial", "nodes": 1},
}
AUTO = BASE | {"strategy": "auto"}
RULE = {"name": "fedstale_recent", "server_optimizer": {"kind": "fixed_muon"}}
WRITTEN = BASE | {"strategy": RULE, "client": {"lr": 0.01, "clip_norm": 10}, "server": {"average_rounds": 3}}
SMALL_STUDY = {"seeds": 1, "parallel": 1}


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 10))


def read_values(scenario):
    return scenario.client.lr, scenario.client.clip_norm, scenario.server.average_rounds


def test_a_run_says_what_it_chose_and_stores_the_values(tmp_path, capfd):
    (tmp_path / "s.yaml").write_text(json.dumps(AUTO))
    assert main(["run", str(tmp_path / "s.yaml"), "--out", str(tmp_path / "auto")]) == 0
    (line,) = (line for line in capfd.readouterr().err.splitlines() if "auto chose" in line)
    assert all(part in line for part in (RULE["name"], "fixed_muon", "client.lr=0.01", "average_rounds=3"))
    stored = load(tmp_path / "auto/scenario.yaml")
    assert stored.origin.supplied_by_auto is None
    assert scenario_hash(stored) == scenario_hash(from_dict(WRITTEN))
    written = fedsim.run(WRITTEN, out=tmp_path / "written")
    assert written.summary["params_sha256"] in (tmp_path / "auto/summary.json").read_text()


def test_a_scenario_without_a_strategy_is_plain_fedavg():
    scenario = from_dict(BASE)
    assert (scenario.strategy.name, scenario.strategy.server_optimizer) == ("fedavg", None)
    assert read_values(scenario) == (0.1, None, None)


@pytest.mark.parametrize(
    ("overrides", "values"),
    [
        (["client.lr=0.1"], (0.1, 10, 3)),
        (["client.clip_norm=null", "server.average_rounds=null"], (0.01, None, None)),
        (["rounds=500"], (0.01, 10, 50)),
        (["rounds=19"], (0.01, 10, None)),
        (["client.optimizer=adam"], (0.001, None, 3)),
        (["personal.method=fedper"], (0.01, 10, None)),
        (["strategy=fedavgm"], (0.1, None, None)),
    ],
)
def test_the_values_yield_to_the_scenario(overrides, values):
    assert read_values(from_dict(AUTO, overrides)) == values
    assert read_values(override(from_dict(AUTO), overrides)) == values


def test_it_takes_the_options_of_its_rule():
    options = ["strategy.server_lr=2", "strategy.server_optimizer.shrink=0", "strategy.weights=examples"]
    assert from_dict(AUTO, options) == from_dict(WRITTEN, options)


def test_the_supplied_values_point_to_the_strategy():
    sources = get_value_sources(from_dict(BASE, ["strategy=auto"]))
    assert [sources[key].source for key in ("client.lr", "client.batch_size")] == ["--set", "default"]


@pytest.mark.parametrize(
    "keys",
    [
        {"privacy": {"kind": "dp_sgd", "clip": 1, "noise": 1}},
        {"privacy": {"kind": "central", "clip": 1, "noise": 1}},
        {"model": {"name": Net, "lora": {"rank": 2, "targets": ["1"]}}},
    ],
)
@pytest.mark.parametrize("where", [{"strategy": "auto"}, {"compare": ["fedavg", "auto"]}])
def test_it_refuses_and_names_tuning(keys, where):
    with pytest.raises(ScenarioError, match="tune: auto"):
        from_dict(BASE | keys | where)


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"strategy": {"name": "ifca", "clusters": 2, "inner": {"name": "auto"}}}, r"strategy\.inner"),
        ({"compare": [{"name": "ifca", "clusters": 2, "inner": {"name": "auto"}}]}, r"compare\.0\.inner"),
        ({"probe": {"every": 2, "family": [{"name": "auto"}]}}, r"probe\.family"),
    ],
)
def test_it_cannot_be_a_part_of_something_else(keys, key):
    with pytest.raises(ScenarioError, match=rf"{key}.*own strategy"):
        from_dict(BASE | keys)


def test_another_optimizer_is_refused():
    with pytest.raises(ScenarioError, match=r"strategy\.server_optimizer"):
        from_dict(AUTO, ["strategy.server_optimizer={kind: adam}"])


def test_a_warm_start_takes_shorter_steps(tmp_path):
    fedsim.run(BASE, rounds=1, out=tmp_path / "first")
    warm = [("model.init", {"file": str(tmp_path / "first/params.npz")})]
    assert from_dict(AUTO, warm).strategy.server_lr == 0.3
    assert from_dict(AUTO, [*warm, "strategy.server_lr=1"]).strategy.server_lr == 1
    with pytest.raises(ScenarioError, match="tune: auto"):
        from_dict(AUTO | {"model": {"name": Net}}, warm)


def draw_table(rows, scale=1):
    generator = np.random.default_rng(0)
    x = generator.normal(size=rows)
    return pd.DataFrame({"x": scale * x, "item": generator.integers(1000, 1100, rows), "label": (x > 0).astype(int)})


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "scale"), [(600, 1), (2000, 500)])
def test_few_examples_and_unscaled_inputs_are_refused_before_training(rows, scale, tmp_path, quick_studies):
    draw_table(rows, scale).to_csv(tmp_path / "t.csv", index=False)
    data = {"dataset": "table", "path": str(tmp_path / "t.csv"), "label": "label", "features": ["x"], "clients": 4}
    scenario = AUTO | {"data": data | {"normalize": None}}
    with pytest.raises(ScenarioError, match="tune: auto"):
        fedsim.run(scenario, out=tmp_path / "run")
    with pytest.raises(ScenarioError, match="tune: auto"):
        fedsim.compare(scenario, ["fedavg", "auto"], tune="auto", out=tmp_path / "study", **SMALL_STUDY)
    assert not [*tmp_path.rglob("rounds.csv")]


def test_a_regression_is_refused(tmp_path):
    table = draw_table(2000)
    with pytest.raises(ScenarioError, match=r"regressions.*tune: auto"):
        fedsim.run(AUTO | {"data": {"dataset": table[["x"]].assign(label=table.x**2), "clients": 4}}, out=tmp_path)


@pytest.mark.slow
def test_ids_are_not_taken_for_unscaled_inputs(tmp_path):
    data = {"dataset": draw_table(2000), "ids": ["item"], "clients": 4}
    assert fedsim.run(AUTO | {"data": data}, out=tmp_path / "run").final["test_accuracy"] > 0.9


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("entries", [{}, {"auto": {}}])
def test_a_comparison_tunes_it_only_if_asked(entries, tmp_path):
    scenario = AUTO | {"rounds": 3, "compare": ["fedavgm", "auto"], "tune": {"budget": 2, "entries": entries}}
    tuning = fedsim.compare(scenario, out=tmp_path, **SMALL_STUDY).tuning
    assert tuning.best_settings_by_method.keys() == {"fedavgm", *entries}
    assert (CHOSEN_BY_AUTO in tuning.skip_reasons.values()) == (not entries)
    assert "fixed_muon" in (tmp_path / "comparison.html").read_text().partition("fedsim.flower.strategy(")[2]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_rivals_do_not_get_its_values(tmp_path):
    fedsim.compare(AUTO, ["fedavgm", "auto"], out=tmp_path, **SMALL_STUDY)
    stored = {scenario.name: read_values(scenario) for scenario in map(load, tmp_path.glob("*/scenario.yaml"))}
    assert stored == {"auto: fedavgm": (0.1, None, None), "auto: auto": (0.01, 10, 3)}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_sweep_says_each_choice_once(tmp_path, caplog):
    fedsim.sweep(AUTO | {"sweep": {"rounds": [2, 20], "seed": [1, 2]}}, out=tmp_path, parallel=1)
    assert ["average_rounds" in line for line in caplog.messages if "auto chose" in line] == [False, True]


@pytest.mark.parametrize(("given", "written"), [({}, {}), ({"num_rounds": 20}, {"average_rounds": 2})])
def test_a_flower_deployment_runs_it_on_an_open_fleet(given, written):
    def run(rule, **options):
        return deploy(SuperLink({1: 0, 2: 1, 3: 2}, step=descend), rule, 20, num_clients=None, **options)

    expected = run(RULE["name"], server_optimizer=RULE["server_optimizer"], **written)
    assert expected.any()
    assert run("auto", **given).tolist() == expected.tolist()


@pytest.mark.slow
def test_new_writes_it_to_classify_a_large_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = draw_table(13_000)
    table[["x"]].assign(label=np.random.default_rng(1).normal(table.x)).to_csv("r.csv", index=False)
    assert main(["new", "r", "--data", "r.csv", "--label", "label"]) == 0
    assert load("r.yaml").strategy.server_optimizer.kind == "momentum"
    draw_table(13_000, 500).drop(columns="item").to_csv("t.csv", index=False)
    assert main(["new", "t", "--data", "t.csv", "--label", "label"]) == 0
    assert load("t.yaml").strategy.server_optimizer.kind == "fixed_muon"
    assert fedsim.run("t.yaml", rounds=20).final["test_accuracy"] > 0.95
