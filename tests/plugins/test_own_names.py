"""What a name means if both the user and fedsim have it."""

import sys
from dataclasses import field, make_dataclass

import pandas as pd
import pytest

import fedsim
from fedsim.core import Diagnostics, ScenarioError
from fedsim.metrics import Metric, register
from fedsim.metrics.registration import BUILT_IN, load_builtin_metrics
from fedsim.plugins.errors import PluginError
from fedsim.scenario import from_dict
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.gossip import Gossip
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label, load_scenario_with_strategies

BASE = {
    "name": "names",
    "rounds": 6,
    "data": {"dataset": "synthetic", "clients": 4, "dimension": 4, "classes": 3, "examples": 8, "test_examples": 9},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 2, "batch_size": 4},
    "participation": {"kind": "schedule", "cohorts": [[0, 1], [0, 1], [0, 1], [0, 1, 2], [0, 2, 3], [0, 1, 2, 3]]},
    "engine": {"kind": "serial", "nodes": 1},
}
FASTER = {"client": {"lr": 0.2}}


@pytest.mark.parametrize(
    ("base", "option", "value", "others"),
    [(FedStale, "cutoff", 1, {"probabilities": "estimated"}), (Gossip, "rejoin", "keep", {})],
)
def test_a_field_of_a_subclass_overrides_the_option(base, option, value, others, tmp_path, caplog):
    def train(name, **options):
        run = fedsim.run(BASE | {"strategy": {"name": name, **others, **options}}, out=tmp_path, overwrite=True)
        return run.summary["params_sha256"]

    fields = [(option, type(value), field(default=value))]
    own = make_dataclass("Own", fields, bases=(base,), frozen=True, kw_only=True)
    own.__module__ = __name__
    overridden = train(own)
    assert "Own" not in caplog.text
    assert overridden == train(base.name, **{option: value}) != train(base.name)


def test_an_installed_plugin_wins_over_a_built_in_and_one_line_says_so(tmp_path, monkeypatch, caplog):
    info = tmp_path / "own_methods-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: own_methods\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[fedsim.strategies]\nmoon = own_methods:Own\nfedprox = own_methods:Own\n")
    (tmp_path / "own_methods.py").write_text("from fedsim.strategies.fedavg import FedAvg\nclass Own(FedAvg): ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    scenario = from_dict(BASE | {"compare": ["moon", "fedprox", "mifa", {"name": "moon", **FASTER}]})
    del sys.modules["own_methods"]
    rules = [*scenario.compare, scenario.origin.variants[0].scenario.strategy]
    assert [type(rule).__name__ == "Own" for rule in rules] == [True, True, False, True]
    assert [line.partition(":")[0] for line in caplog.messages if "own_methods:Own" in line] == ["moon", "fedprox"]


def test_a_stored_run_keeps_what_its_names_meant(tmp_path, monkeypatch):
    def finish(name, **keys):
        fedsim.run(BASE | keys | {"rounds": 2, "checkpoint": {"every": 2}}, out=tmp_path / name)
        return tmp_path / name

    expected = fedsim.run(BASE | {"rounds": 3}, out=tmp_path / "whole").summary["params_sha256"]
    built_in = finish("built-in")
    info = tmp_path / "site" / "own_parts-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: own_parts\nVersion: 1.0\n")
    points = "[fedsim.models]\nmlp = own_parts:Net\n[fedsim.strategies]\nfedavg = own_parts:Own\n"
    (info / "entry_points.txt").write_text(points)
    (info.parent / "own_parts.py").write_text(
        "from torch import nn\nfrom fedsim.strategies.fedavg import FedAvg\nclass Own(FedAvg): ...\n"
        "class Net(nn.Linear):\n    def __init__(self):\n        super().__init__(4, 3)\n"
    )
    monkeypatch.syspath_prepend(info.parent)
    # The saved scenario spells out the default strategy, which was the built-in.
    own = finish("own", model={"name": "mlp"})
    assert type(fedsim.open_run(own).load_model()).__name__ == "Net"
    assert fedsim.resume(own, rounds=3).status == "completed"
    assert type(fedsim.open_run(built_in).load_model()).__name__ != "Net"
    branch = fedsim.branch(built_in, rounds=3, out=tmp_path / "branch")
    assert branch.summary["params_sha256"] == expected
    assert fedsim.resume(built_in, rounds=3).summary["params_sha256"] == expected
    del sys.modules["own_parts"]


@pytest.fixture
def built_in_metrics():
    yield [name for name in BUILT_IN if name != "round"]
    load_builtin_metrics()


@pytest.mark.parametrize("strategy", ["mifa", "gossip"])
def test_a_registered_metric_wins_over_any_built_in(strategy, built_in_metrics, tmp_path, caplog):
    for name in built_in_metrics:
        register(Metric(name, "s" if name.endswith("_s") else "1", "my own", of=lambda round: 0.25))
    run = fedsim.run(BASE | {"strategy": strategy, "rounds": 2, "evaluate": {"clients": "all"}}, out=tmp_path)
    own = run.rounds[run.rounds["metric"].isin(built_in_metrics)]
    assert set(own["metric"]) == set(built_in_metrics) > {"test_accuracy", "update_norm", "round_s"}
    assert set(own["value"]) == {0.25}
    assert sum("replaces the built-in" in line for line in caplog.messages) == 1


class Reporting(FedAvg):
    def build_diagnostics(self, state, cohort):
        return Diagnostics({"test_accuracy": 0.25} if cohort.round > 1 else {})


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("test_loss", {"evaluate": {"hooks": [{"name": lambda server, test: {"test_loss": 0.25}}]}}),
        ("update_norm", {"evaluate": {"hooks": [{"name": lambda server, test: {"update_norm": 0.25}}]}}),
        ("test_accuracy", {"strategy": {"name": Reporting}}),
    ],
)
def test_a_returned_metric_wins_over_a_built_in(name, keys, tmp_path, caplog):
    run = fedsim.run(BASE | keys, out=tmp_path)
    assert set(pd.read_csv(tmp_path / "rounds.csv")[name].dropna()) == {0.25}
    assert run.final[name] == 0.25
    assert [line.partition(":")[0] for line in caplog.messages if "replaces the built-in" in line] == [name]


def test_no_metric_can_replace_the_number_of_the_round(tmp_path):
    with pytest.raises(AssertionError, match="round"):
        register(Metric("round", "1", "my own"))
    with pytest.raises(PluginError, match="round"):
        fedsim.run(BASE | {"evaluate": {"hooks": [{"name": lambda server, test: {"round": 1}}]}}, out=tmp_path)


def test_an_option_of_a_loss_cannot_take_the_name_of_a_declaration():
    def scaled(output, y, couples_examples: float = 1.0):
        return couples_examples * output

    with pytest.raises(ScenarioError, match="couples_examples"):
        from_dict(BASE | {"task": {"loss": scaled}})


def load_entry(entry, **keys):
    (variant,) = from_dict(BASE | {"strategy": "mifa", "compare": [entry], **keys}).origin.variants
    assert variant.scenario.client.lr == 0.2
    return variant.scenario


@pytest.mark.parametrize("name", ["fedprox", "fedstale_recent", "moon", "fedsam", "median"])
def test_an_entry_that_names_a_strategy_runs_it(name):
    assert load_entry({"name": name, **FASTER}).strategy.name == name
    assert load_entry({"name": name, "strategy": "fedvarp", **FASTER}).strategy.name == "fedvarp"
    listed = from_dict(BASE | {"compare": [{"name": name, **FASTER}]})
    typed = load_scenario_with_strategies(BASE, f"{name}:client.lr=0.2", [])
    assert [*get_compared_methods_by_label(listed)] == [*get_compared_methods_by_label(typed)]


def test_an_entry_that_names_a_personal_method_runs_it():
    ditto = load_entry({"name": "ditto", "proximal_mu": 0.3, **FASTER})
    assert (ditto.personal.method, ditto.personal.proximal_mu, ditto.strategy.name) == ("ditto", 0.3, "fedavg")
    assert load_entry({"name": "ditto", "personal": "fedper", **FASTER}).personal.method == "fedper"
    assert load_entry({"name": "ditto", "strategy": "fedavg", **FASTER}).personal is None


def test_a_label_may_resemble_a_method_only_if_the_entry_builds_one():
    with pytest.raises(ScenarioError, match=r"compare\.0\.name"):
        load_entry({"name": "FedSAM", **FASTER})
    assert load_entry({"name": "FedSAM", "client": {"lr": 0.2, "sam_rho": 0.1}}).client.sam_rho == 0.1


@pytest.mark.slow
def test_each_row_of_a_comparison_has_the_score_of_its_own_method(tmp_path, quick_studies):
    entries = [{"name": name, **FASTER} for name in ("fedavg", "fedstale_recent", "moon")]
    comparison = fedsim.compare(BASE | {"compare": entries}, seeds=1, parallel=1, out=tmp_path)
    assert comparison.table.test_loss.nunique() == 3
