"""A section can be abbreviated to its name (`strategy: mifa`), or to the options of its default kind."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from fedsim.core import ScenarioError
from fedsim.scenario import dump, from_dict, get_value_sources, json_schema, load, scenario_hash

VALIDATOR = Draft7Validator(json_schema())
BASE: dict[str, Any] = {
    "name": "x",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "linear"},
}


@pytest.mark.parametrize(
    ("short", "whole"),
    [
        ({"strategy": "mifa"}, {"strategy": {"name": "mifa"}}),
        ({"model": "linear"}, {"model": {"name": "linear"}}),
        ({"participation": "full"}, {"participation": {"kind": "full"}}),
        ({"engine": "serial"}, {"engine": {"kind": "serial"}}),
        (
            {"strategy": {"correction": "scaffold"}},
            {"strategy": {"name": "fedavg", "correction": {"name": "scaffold"}}},
        ),
        (
            {"strategy": {"name": "ifca", "clusters": 2, "inner": "fedavg"}},
            {"strategy": {"name": "ifca", "clusters": 2, "inner": {"name": "fedavg"}}},
        ),
        ({"strategy": {"server_lr": 0.5}}, {"strategy": {"name": "fedavg", "server_lr": 0.5}}),
        ({"engine": {"nodes": 2}}, {"engine": {"kind": "auto", "nodes": 2}}),
        ({"compare": ["fedavg", "mifa"]}, {"compare": [{"name": "fedavg"}, {"name": "mifa"}]}),
        ({"compare": [{"name": "x", "strategy": "mifa"}]}, {"compare": [{"name": "x", "strategy": {"name": "mifa"}}]}),
    ],
)
def test_shorthand_equals_full_mapping(short: dict[str, Any], whole: dict[str, Any]) -> None:
    result, expected = from_dict(BASE | short), from_dict(BASE | whole)
    assert result == expected
    assert (dump(result), scenario_hash(result)) == (dump(expected), scenario_hash(expected))
    assert VALIDATOR.is_valid(BASE | short)


def test_overrides_apply_to_default_section() -> None:
    result = from_dict(BASE, ["engine.nodes=2", ("strategy.server_lr", 0.5)])
    assert (result.engine.kind, result.engine.nodes, result.strategy.name, result.strategy.server_lr) == (
        "auto",
        2,
        "fedavg",
        0.5,
    )


def test_overrides_merge_with_shorthand() -> None:
    result = from_dict(BASE | {"strategy": "fedstale"}, ["strategy.server_lr=0.5"])
    assert (result.strategy.name, result.strategy.server_lr) == ("fedstale", 0.5)


def test_switching_kind_drops_options_of_default_kind() -> None:
    result = from_dict(BASE | {"strategy": {"normalise": "population", "server_lr": 0.5}}, ["strategy.name=fedstale"])
    assert (result.strategy.name, result.strategy.server_lr) == ("fedstale", 0.5)


def test_shorthand_merges_with_base_file(tmp_path: Path) -> None:
    (tmp_path / "base.yaml").write_text(dump(from_dict(BASE | {"strategy": {"name": "fedstale", "server_lr": 0.5}})))
    (tmp_path / "s.yaml").write_text("extends: base.yaml\nstrategy: mifa\n")
    result = load(tmp_path / "s.yaml")
    assert (result.strategy.name, result.strategy.server_lr) == ("mifa", 0.5)
    assert {key: get_value_sources(result)[f"strategy.{key}"].source for key in ("name", "server_lr")} == {
        "name": "file",
        "server_lr": "base",
    }


def test_misspelled_shorthand_gets_a_suggestion() -> None:
    with pytest.raises(ScenarioError, match=r"strategy\.name: .*'mifaa'.*'mifa'"):
        from_dict(BASE | {"strategy": "mifaa"})


def test_plugin_shorthand_in_base_is_relative_to_base(tmp_path: Path) -> None:
    for folder in ("common", "own"):
        (tmp_path / folder).mkdir()
    who = (
        "class Who:\n    def __init__(self, world):\n        pass\n\n    def cohort(self, round):\n        return [0]\n"
    )
    (tmp_path / "common/who.py").write_text(who)
    base = "name: b\nrounds: 3\ndata: {dataset: digits, clients: 3}\nmodel: linear\nparticipation: ./who.py:Who\n"
    (tmp_path / "common/base.yaml").write_text(base)
    (tmp_path / "own/s.yaml").write_text("extends: ../common/base.yaml\n")
    assert load(tmp_path / "own/s.yaml").participation.kind == f"{tmp_path}/common/who.py:Who"
