"""`normalize` is accepted wherever `normalise` is a key, and gives the same scenario and hash."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft7Validator

import fedsim
from fedsim.api import read
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import dump, expand_sweep, from_dict, get_value_sources, json_schema, load, scenario_hash
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedvarp import FedVARP
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label, load_scenario_with_strategies

BASE: dict[str, Any] = {"name": "x", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
SECTIONS = [
    {"strategy": {"normalise": "population"}},
    {"strategy": {"name": "fedvarp", "normalise": "inverse_probability"}},
    {"strategy": {"name": "ifca", "clusters": 2, "inner": {"name": "fedavg", "normalise": "population"}}},
    {"data": BASE["data"] | {"normalise": {"mean": [0.3], "std": [0.4]}}},
    {"compare": [{"name": "fedavg", "normalise": "population"}]},
    {"probe": {"every": 1, "family": [{"name": "fedavg", "normalise": "population"}]}},
]
POPULATION = BASE | {"strategy": {"name": "fedavg", "normalise": "population"}}


def american(value: Any) -> Any:
    return json.loads(json.dumps(value).replace("normalise", "normalize"))


@pytest.mark.parametrize("section", SECTIONS)
def test_both_spellings_in_a_file_give_the_same_scenario(section: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(BASE | american(section)))
    result, expected = load(tmp_path / "s.yaml"), from_dict(BASE | section, folder=str(tmp_path))
    assert result == expected != from_dict(BASE, folder=str(tmp_path))
    assert (scenario_hash(result), dump(result)) == (scenario_hash(expected), dump(expected))


def test_the_schema_accepts_and_checks_both_spellings() -> None:
    validator = Draft7Validator(json_schema())
    assert all(validator.is_valid(BASE | american(section)) for section in SECTIONS)
    assert not validator.is_valid(BASE | {"strategy": {"name": "fedavg", "normalize": "nobody"}})


@pytest.mark.parametrize("written", ["normalise", "normalize"])
@pytest.mark.parametrize("key", ["normalise", "normalize"])
def test_an_override_replaces_either_spelling(written: str, key: str, tmp_path: Path) -> None:
    base = BASE | {"strategy": {"name": "fedavg", written: "inverse_probability"}}
    (tmp_path / "base.yaml").write_text(yaml.safe_dump(base))
    (tmp_path / "s.yaml").write_text(f"extends: base.yaml\nstrategy: {{{key}: population}}\n")
    by_option = from_dict(base, [f"strategy.{key}=population"])
    (by_sweep,) = expand_sweep(base | {"sweep": {f"strategy.{key}": ["population"]}})
    result = [by_option, by_sweep, read(base, {f"strategy__{key}": "population"}), load(tmp_path / "s.yaml")]
    assert set(map(scenario_hash, result)) == {scenario_hash(from_dict(POPULATION))}
    assert get_value_sources(by_option)["strategy.normalise"].source == "--set"


def test_strategy_options_and_variants_accept_normalize() -> None:
    lines = [
        "fedavg:normalise=population",
        {"name": "fedavg", "normalise": "population", "rounds": 3},
        {"name": "mine", "strategy.normalise": "population"},
    ]
    result, expected = (
        get_compared_methods_by_label(load_scenario_with_strategies(BASE, one, [])) for one in (american(lines), lines)
    )
    assert list(result) == list(expected)
    assert result[lines[0]] == FedAvg(normalise="population")
    assert result["mine"].scenario == expected["mine"].scenario
    assert main(["check", "fedavg:normalize=population"]) == 0


@pytest.mark.slow
def test_baseline_and_tuning_accept_normalize(tmp_path: Path) -> None:
    result = fedsim.compare(
        BASE,
        ["fedavg", "fedavg:normalize=population"],
        seeds=1,
        baseline="fedavg:normalize=population",
        tune={"strategy.normalize": ["participants", "inverse_probability"]},
        tune_seeds=1,
        parallel=1,
        out=tmp_path,
    )
    assert result.baseline == "fedavg:normalise=population"
    assert result.tuning is not None
    assert list(result.tuning.skip_reasons) == [(result.baseline, "strategy.normalize")]


@pytest.mark.parametrize("rule", [FedAvg, FedVARP])
def test_constructors_accept_normalize(rule: Any) -> None:
    assert rule(normalize="inverse_probability") == rule(normalise="inverse_probability") != rule()
    with pytest.raises(TypeError, match="both"):
        rule(normalize="participants", normalise="inverse_probability")


@pytest.mark.parametrize(
    "strategy",
    [{"normalise": "population", "normalize": "participants"}, {"name": "fedstale", "normalize": "population"}],
    ids=["both spellings", "no such option"],
)
def test_normalize_is_rejected_when_ambiguous_or_unknown(strategy: dict[str, str]) -> None:
    with pytest.raises(ScenarioError) as error:
        from_dict(BASE | {"strategy": strategy})
    assert [problem.key for problem in error.value.problems] == ["strategy.normalize"]


def test_a_plugins_own_normalize_option_is_not_renamed(tmp_path: Path) -> None:
    (tmp_path / "data.py").write_text("def load(normalize: bool = False): ...\n")
    data = {"dataset": "./data.py:load", "clients": 2}
    result = from_dict(BASE | {"data": data}, ["data.normalize=true"], folder=str(tmp_path))
    assert (result.data.normalize, result.data.normalise) == (True, None)
