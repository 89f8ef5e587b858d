"""Variants under `compare:`: a name and any keys of the scenario, read like the scenario itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, json_schema, load, override, to_mapping
from fedsim.study.compare import compare
from fedsim.study.strategies import get_compared_entries, read_with_strategies, with_variants

WORLD: dict[str, Any] = {
    "name": "noisy",
    "rounds": 3,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]], "noise": 1.0},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.5},
    "strategy": {"name": "fedstale", "beta": 0.3},
    "compare": [
        {"name": "fedavg"},
        {"name": "slow", "client": {"lr": 0.05}},
        {"name": "mifa"},
        {
            "name": "all, x10",
            "strategy": {"name": "fedstale"},
            "participation": {"kind": "bernoulli", "probabilities": 0.5},
        },
    ],
}


SLOW = {"client": {"local_steps": 8}}


def test_a_variant_is_the_scenario_with_some_keys_changed() -> None:
    lines = get_compared_entries(from_dict(WORLD))
    assert list(lines) == ["fedavg", "slow", "mifa", "all, x10"]
    slow, fast = lines["slow"].scenario, lines["all, x10"].scenario
    assert (slow.client.lr, slow.client.local_steps, slow.strategy.beta) == (0.05, 2, 0.3)
    assert (fast.client.lr, fast.strategy.beta, fast.name) == (0.5, 0.5, "noisy: all, x10")
    assert slow.compare is None


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ({"name": "fedvarp", "client": {"lr": 0.05}}, "fedvarp:client.lr=0.05"),
        ({"name": "mifa", "client.lr": 0.05}, "mifa:client.lr=0.05"),
        ({"name": "fedstale", "beta": 0.1, "client": {"lr": 0.05}}, "fedstale:beta=0.1:client.lr=0.05"),
    ],
)
def test_a_strategy_may_have_keys_of_the_scenario_beside_its_options(line: dict[str, Any], name: str) -> None:
    scenario = from_dict(WORLD | {"compare": [*WORLD["compare"], line]})
    found = get_compared_entries(scenario)[name].scenario
    assert (found.strategy.name, found.client.lr, found.client.local_steps) == (line["name"], 0.05, 2)
    assert getattr(found.strategy, "beta", None) == line.get("beta")
    assert Draft7Validator(json_schema()).is_valid(WORLD | {"compare": [line]})
    (alone,) = get_compared_entries(read_with_strategies(WORLD, [line], [])).values()
    assert (alone.scenario.strategy, alone.scenario.client) == (found.strategy, found.client)


def test_lines_of_one_strategy_are_distinguished_by_what_else_they_say() -> None:
    rule = {"name": "fedstale", "beta": 0.3}
    listed = [rule, rule | {"client": {"lr": 0.05}}, rule | {"client": {"lr": 0.01}}]
    lines = get_compared_entries(from_dict(WORLD | {"compare": listed}))
    assert list(lines) == ["fedstale:beta=0.3", "fedstale:beta=0.3:client.lr=0.05", "fedstale:beta=0.3:client.lr=0.01"]


def test_a_strategy_of_the_command_line_may_have_them_too() -> None:
    own = with_variants(WORLD, "mifa,fedvarp:client.lr=0.05", ["fedstale:beta=0.1,client.lr=0.05"], [])
    lines = get_compared_entries(read_with_strategies(WORLD, own, []))
    assert list(lines) == ["mifa", "fedvarp:client.lr=0.05", "fedstale:beta=0.1:client.lr=0.05"]
    assert [one.scenario.client.lr for one in [*lines.values()][1:]] == [0.05, 0.05]


def test_overrides_reach_variants_and_a_written_scenario_is_without_them() -> None:
    scenario = override(from_dict(WORLD), ["client.local_steps=7"])
    assert get_compared_entries(scenario)["slow"].scenario.client.local_steps == 7
    assert [one["name"] for one in to_mapping(scenario)["compare"]] == ["fedavg", "mifa"]


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ({"name": "x", "client": {"lrr": 1}}, "compare.4.client.lrr: unknown key; did you mean 'lr'?"),
        ({"client": {"lr": 1}}, "compare.4.name: is missing"),
        ({"name": "slow", "client": {"lr": 1}}, "'slow' is listed twice"),
        ({"name": "x", "clients": {"lr": 1}, "rounds": 4}, "compare.4.clients: is not a scenario key"),
        ({"name": "x", "seed": 4}, "compare.4.seed: cannot be changed by a variant"),
        ({"name": "x", "clients": {"lr": 1}}, "compare.4.clients: is not a scenario key; did you mean 'client'?"),
        ({"name": "fedstale", "betta": 1, "rounds": 4}, "compare.4.betta: is not a scenario key"),
        ({"name": "fedstale", "beta": -1, "rounds": 4}, "compare.4.beta: must be a number of at least 0"),
        ({"name": "fedstale", "betta": 1}, "compare.4.betta: unknown key; did you mean 'beta'?"),
        ({"name": "fedstale", "probabilities": [0.5]}, "compare.4.probabilities: has 1 entries for 3 clients"),
        ({"name": "MIFA", "rounds": 4}, "compare.4.name: looks like mifa"),
        ({"name": "fed-avgg", "rounds": 4}, "compare.4.name: looks like fedavg"),
        ({"name": "./gone.py:Rule", "rounds": 4}, "gone.py does not exist"),
    ],
)
def test_a_wrong_variant_is_reported_by_its_key(line: dict[str, Any], told: str) -> None:
    with pytest.raises(ScenarioError) as refused:
        from_dict(WORLD | {"compare": [*WORLD["compare"], line]})
    assert told in str(refused.value)


@pytest.mark.parametrize("name", ["lr:high", "fedavg:lr", "K: 5", "slow"])
def test_a_name_of_a_variant_may_hold_a_colon(name: str) -> None:
    lines = get_compared_entries(from_dict(WORLD | {"compare": [{"name": name, "client": {"lr": 0.1}}]}))
    assert lines[name].scenario.strategy.name == "fedstale"


@pytest.mark.parametrize("word", ["foo", "fedvapr"])
def test_a_word_of_the_command_line_that_is_no_strategy_names_none(word: str) -> None:
    with pytest.raises(ScenarioError, match=f"--strategies: .*'{word}'"):
        read_with_strategies(WORLD, f"fedavg,{word}:client.lr=0.05", [])
    with pytest.raises(ScenarioError, match="--variant few: nope: "):
        with_variants(WORLD, None, ["few:nope=1"], [])


def test_variants_of_the_command_line_stand_behind_the_files_lines(tmp_path: Path) -> None:
    given = ["x2:client.lr=0.2,client.local_steps=1", "two, three:strategy={name: mifa}"]
    lines = get_compared_entries(read_with_strategies(WORLD, with_variants(WORLD, None, given, []), []))
    assert list(lines) == ["fedavg", "slow", "mifa", "all, x10", "x2", "two, three"]
    own = {key: value for key, value in WORLD.items() if key != "compare"}
    assert list(get_compared_entries(read_with_strategies(own, with_variants(own, None, given, []), [])))[1:] == [
        "x2",
        "two, three",
    ]
    assert list(
        get_compared_entries(read_with_strategies(own, with_variants(own, "fedavg,mifa", given[:1], []), []))
    ) == [
        "fedavg",
        "mifa",
        "x2",
    ]
    for wrong in ("x2", "x2:client.lr", ":client.lr=1"):
        with pytest.raises(ScenarioError, match="--variant"):
            with_variants(own, None, [wrong], [])


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_comparison_runs_variants_and_marks_what_they_do_not_share(tmp_path: Path) -> None:
    found = compare(from_dict(WORLD), seeds=2, out=tmp_path / "all", parallel=1)
    assert found.exit_code == 0
    assert [entry.label for entry in found.entries[:4]] == ["fedavg", "slow", "mifa", "all, x10"]
    assert found.marks == {"all, x10": "different participants"}
    assert found.shown("all, x10") == "all, x10 [different participants]"
    again = compare(from_dict(WORLD), seeds=2, out=tmp_path / "all", parallel=1)
    assert all(entry.outcome.recognised for entry in again.entries)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize(
    ("world", "line", "mark"),
    [
        ({}, {"task": {"loss": "bce"}}, "different loss"),
        ({}, {"rounds": 5}, "different number of rounds"),
        (
            {"participation": {"kind": "bernoulli", "probabilities": {"law": "label_dirichlet"}}},
            {"validation": 0.5, "model": {"name": "mlp"}},
            "different data, different initial parameters, different participants",
        ),
        ({"devices": {"steps_per_s": [1, 1, 1, 1, 9, 9], "deadline_s": 3}}, SLOW, "different participants"),
        ({"devices": {"steps_per_s": [1, 1, 1, 1, 9, 9], "deadline_s": 9}}, SLOW, None),
    ],
)
def test_a_line_is_marked_by_what_its_runs_had_of_their_own(
    world: dict[str, Any], line: dict[str, Any], mark: str | None, tmp_path: Path
) -> None:
    data = {"dataset": "synthetic", "clients": 6, "classes": 2, "dimension": 3, "examples": 8}
    base = {"name": "s", "rounds": 14, "data": data, "model": {"name": "linear"}, "client": {"local_steps": 2}}
    scenario = from_dict(base | world | {"compare": [{"name": "fedavg"}, {"name": "own"} | line, {"name": "mifa"}]})
    found = compare(scenario, seeds=1, out=tmp_path / "all", parallel=1)
    assert found.exit_code == 0
    assert found.marks == ({} if mark is None else {"own": mark})


def test_what_is_wrong_with_a_variant_of_the_command_line_is_reported_by_its_name() -> None:
    lines = with_variants(WORLD, "fedavg", ["half:client.lrx=0.1"], [])
    with pytest.raises(ScenarioError) as error:
        read_with_strategies(WORLD, lines, [])
    assert str(error.value).startswith("--variant half: client.lrx: unknown key")


def test_each_problem_names_the_variant_that_it_is_of() -> None:
    lines = with_variants(WORLD, "fedavg", ["a:client.lr=0.01", "b:clint.lr=3", "c:client.lr=-1"], [])
    with pytest.raises(ScenarioError) as error:
        read_with_strategies(WORLD, lines, [])
    assert [line[:23] for line in str(error.value).splitlines()] == [
        "--variant b: clint.lr: ",
        "--variant c: client.lr:",
    ]


def test_a_variant_keeps_the_place_of_what_is_wrong(tmp_path: Path) -> None:
    file = tmp_path / "s.yaml"
    text = "name: x\nrounds: 2\ndata: {dataset: digits, clients: 9}\nmodel: {name: linear}\ncompare:\n"
    file.write_text(f"{text}- name: y\n  client: {{lr: -1}}\n")
    with pytest.raises(ScenarioError, match=r"s.yaml:7:16: compare.0.client.lr: must be"):
        load(file)
