"""A bare name under `compare:` runs the scenario's own strategy of that name, with its options."""

import json

import pytest

from fedsim.scenario import find_warnings, from_dict, load, override
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label, load_scenario_with_strategies

BASE = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 5}, "model": "linear"}
OWN = BASE | {"strategy": {"name": "fedavg", "weights": "examples"}}


@pytest.mark.parametrize(
    ("entries", "weights"),
    [
        (["fedavg", "fedvarp"], ["examples", "uniform"]),
        ([{"name": "fedavg"}, "fedvarp"], ["uniform", "uniform"]),
        (["fedavg", {"name": "fedavg", "weights": "examples"}], ["uniform", "examples"]),
    ],
)
def test_only_a_bare_name_without_a_namesake_inherits(entries, weights):
    assert [rule.weights for rule in from_dict(OWN | {"compare": entries}).compare] == weights


def test_it_keeps_its_label_and_loses_nothing():
    scenario = from_dict(OWN | {"compare": ["fedavg"]})
    assert [*get_compared_methods_by_label(scenario)] == ["fedavg"]
    assert not list(find_warnings(scenario))


def test_it_follows_later_overrides_also_through_extends(tmp_path):
    (tmp_path / "base.yaml").write_text(json.dumps(BASE | {"compare": ["fedavg", "fedau"]}))
    (tmp_path / "s.yaml").write_text("extends: base.yaml\nstrategy: {weights: examples}\n")
    scenario = override(load(tmp_path / "s.yaml"), ["strategy.server_lr=2"])
    assert [(rule.weights, rule.server_lr) for rule in scenario.compare] == [("examples", 2), ("uniform", 1)]


@pytest.mark.parametrize("strategies", ["fedavg,fedau", ["fedavg", "fedau"]])
def test_a_name_on_the_command_line_or_from_python_is_bare(strategies):
    assert load_scenario_with_strategies(OWN, strategies, ()).compare[0].weights == "examples"
