"""Sections with several kinds: giving only the name, or only the options."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from fedsim.core import ScenarioError
from fedsim.scenario import dump, from_dict, json_schema, load, scenario_hash, sources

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
def test_a_word_or_options_alone_are_the_whole_mapping(short: dict[str, Any], whole: dict[str, Any]) -> None:
    found, meant = from_dict(BASE | short), from_dict(BASE | whole)
    assert found == meant
    assert (dump(found), scenario_hash(found)) == (dump(meant), scenario_hash(meant))
    assert Draft7Validator(json_schema()).is_valid(BASE | short)


def test_options_reach_a_choice_that_nothing_was_said_of() -> None:
    found = from_dict(BASE, ["engine.nodes=2", ("strategy.server_lr", 0.5)])
    assert (found.engine.kind, found.engine.nodes, found.strategy.name, found.strategy.server_lr) == (
        "auto",
        2,
        "fedavg",
        0.5,
    )


def test_options_are_laid_over_a_word_alone() -> None:
    found = from_dict(BASE | {"strategy": "fedstale"}, ["strategy.server_lr=0.5"])
    assert (found.strategy.name, found.strategy.server_lr) == ("fedstale", 0.5)


def test_options_of_the_default_are_dropped_when_another_kind_is_chosen() -> None:
    found = from_dict(BASE | {"strategy": {"normalise": "population", "server_lr": 0.5}}, ["strategy.name=fedstale"])
    assert (found.strategy.name, found.strategy.server_lr) == ("fedstale", 0.5)


def test_a_word_alone_is_laid_over_a_base_as_its_mapping(tmp_path: Path) -> None:
    (tmp_path / "base.yaml").write_text(dump(from_dict(BASE | {"strategy": {"name": "fedstale", "server_lr": 0.5}})))
    (tmp_path / "s.yaml").write_text("extends: base.yaml\nstrategy: mifa\n")
    found = load(tmp_path / "s.yaml")
    assert (found.strategy.name, found.strategy.server_lr) == ("mifa", 0.5)
    assert {key: sources(found)[f"strategy.{key}"].source for key in ("name", "server_lr")} == {
        "name": "file",
        "server_lr": "base",
    }


def test_a_wrong_word_alone_is_reported_with_what_there_is() -> None:
    with pytest.raises(ScenarioError, match=r"strategy\.name: .*'mifaa'.*'mifa'"):
        from_dict(BASE | {"strategy": "mifaa"})


def test_a_reference_alone_starts_at_the_folder_of_its_base(tmp_path: Path) -> None:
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
