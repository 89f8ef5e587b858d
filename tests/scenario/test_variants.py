"""Entries of `compare:` can override scenario keys, and are validated like the scenario itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from fedsim.analysis.publish import table
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, json_schema, load, override, to_mapping
from fedsim.study.comparison.compare import compare
from fedsim.study.comparison.strategy_lists import (
    append_scenario_variants,
    get_compared_methods_by_label,
    load_scenario_with_strategies,
)

SCENARIO: dict[str, Any] = {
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
    lines = get_compared_methods_by_label(from_dict(SCENARIO))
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
@pytest.mark.slow
def test_strategy_entry_can_override_scenario_keys(line: dict[str, Any], name: str) -> None:
    scenario = from_dict(SCENARIO | {"compare": [*SCENARIO["compare"], line]})
    result = get_compared_methods_by_label(scenario)[name].scenario
    assert (result.strategy.name, result.client.lr, result.client.local_steps) == (line["name"], 0.05, 2)
    assert getattr(result.strategy, "beta", None) == line.get("beta")
    assert Draft7Validator(json_schema()).is_valid(SCENARIO | {"compare": [line]})
    (alone,) = get_compared_methods_by_label(load_scenario_with_strategies(SCENARIO, [line], [])).values()
    assert (alone.scenario.strategy, alone.scenario.client) == (result.strategy, result.client)


def test_entries_of_same_strategy_are_labeled_by_their_overrides() -> None:
    rule = {"name": "fedstale", "beta": 0.3}
    listed = [rule, rule | {"client": {"lr": 0.05}}, rule | {"client": {"lr": 0.01}}]
    lines = get_compared_methods_by_label(from_dict(SCENARIO | {"compare": listed}))
    assert list(lines) == ["fedstale:beta=0.3", "fedstale:beta=0.3:client.lr=0.05", "fedstale:beta=0.3:client.lr=0.01"]


def test_command_line_strategy_can_override_scenario_keys() -> None:
    own = append_scenario_variants(SCENARIO, "mifa,fedvarp:client.lr=0.05", ["fedstale:beta=0.1,client.lr=0.05"], [])
    lines = get_compared_methods_by_label(load_scenario_with_strategies(SCENARIO, own, []))
    assert list(lines) == ["mifa", "fedvarp:client.lr=0.05", "fedstale:beta=0.1:client.lr=0.05"]
    assert [one.scenario.client.lr for one in [*lines.values()][1:]] == [0.05, 0.05]


def test_overrides_apply_to_variants_and_dump_omits_variants() -> None:
    scenario = override(from_dict(SCENARIO), ["client.local_steps=7"])
    assert get_compared_methods_by_label(scenario)["slow"].scenario.client.local_steps == 7
    assert [one["name"] for one in to_mapping(scenario)["compare"]] == ["fedavg", "mifa"]


@pytest.mark.parametrize(
    ("line", "expected_text"),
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
def test_invalid_variant_is_reported_with_key(line: dict[str, Any], expected_text: str) -> None:
    with pytest.raises(ScenarioError) as refused:
        from_dict(SCENARIO | {"compare": [*SCENARIO["compare"], line]})
    assert expected_text in str(refused.value)


@pytest.mark.parametrize("name", ["lr:high", "fedavg:lr", "K: 5", "slow"])
def test_variant_name_may_contain_colon(name: str) -> None:
    lines = get_compared_methods_by_label(from_dict(SCENARIO | {"compare": [{"name": name, "client": {"lr": 0.1}}]}))
    assert lines[name].scenario.strategy.name == "fedstale"


@pytest.mark.parametrize("word", ["foo", "fedvapr"])
def test_unknown_strategy_or_key_on_command_line_is_rejected(word: str) -> None:
    with pytest.raises(ScenarioError, match=f"--strategies: .*'{word}'"):
        load_scenario_with_strategies(SCENARIO, f"fedavg,{word}:client.lr=0.05", [])
    with pytest.raises(ScenarioError, match="--variant few: nope: "):
        append_scenario_variants(SCENARIO, None, ["few:nope=1"], [])


def test_command_line_variants_follow_file_entries(tmp_path: Path) -> None:
    given = ["x2:client.lr=0.2,client.local_steps=1", "two, three:strategy={name: mifa}"]
    lines = get_compared_methods_by_label(
        load_scenario_with_strategies(SCENARIO, append_scenario_variants(SCENARIO, None, given, []), [])
    )
    assert list(lines) == ["fedavg", "slow", "mifa", "all, x10", "x2", "two, three"]
    own = {key: value for key, value in SCENARIO.items() if key != "compare"}
    assert list(
        get_compared_methods_by_label(
            load_scenario_with_strategies(own, append_scenario_variants(own, None, given, []), [])
        )
    )[1:] == [
        "x2",
        "two, three",
    ]
    assert list(
        get_compared_methods_by_label(
            load_scenario_with_strategies(own, append_scenario_variants(own, "fedavg,mifa", given[:1], []), [])
        )
    ) == [
        "fedavg",
        "mifa",
        "x2",
    ]
    for wrong in ("x2", "x2:client.lr", ":client.lr=1"):
        with pytest.raises(ScenarioError, match="--variant"):
            append_scenario_variants(own, None, [wrong], [])


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_comparison_runs_variants_and_marks_differences(tmp_path: Path) -> None:
    result = compare(from_dict(SCENARIO), seeds=2, out=tmp_path / "all", parallel=1)
    assert result.exit_code == 0
    assert [entry.label for entry in result.entries[:4]] == ["fedavg", "slow", "mifa", "all, x10"]
    assert result.difference_notes == {"all, x10": "different participants"}
    assert result.format_strategy_label("all, x10") == "all, x10 [different participants]"
    again = compare(from_dict(SCENARIO), seeds=2, out=tmp_path / "all", parallel=1)
    assert all(entry.outcome.was_reused for entry in again.entries)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize(
    ("base_settings", "line", "mark"),
    [
        pytest.param({}, {"task": {"loss": "bce"}}, "different loss", marks=pytest.mark.full),
        pytest.param({}, {"rounds": 5}, "different number of rounds", marks=pytest.mark.full),
        (
            {"participation": {"kind": "bernoulli", "probabilities": {"law": "label_dirichlet"}}},
            {"validation": 0.5, "model": {"name": "mlp"}},
            "different data, different initial parameters, different participants",
        ),
        ({"devices": {"steps_per_s": [1, 1, 1, 1, 9, 9], "deadline_s": 3}}, SLOW, "different participants"),
        pytest.param(
            {"devices": {"steps_per_s": [1, 1, 1, 1, 9, 9], "deadline_s": 9}}, SLOW, None, marks=pytest.mark.full
        ),
    ],
)
def test_entry_is_marked_by_how_its_runs_differ(
    base_settings: dict[str, Any], line: dict[str, Any], mark: str | None, tmp_path: Path
) -> None:
    data = {"dataset": "synthetic", "clients": 6, "classes": 2, "dimension": 3, "examples": 8}
    base = {"name": "s", "rounds": 14, "data": data, "model": {"name": "linear"}, "client": {"local_steps": 2}}
    scenario = from_dict(
        base | base_settings | {"compare": [{"name": "fedavg"}, {"name": "own"} | line, {"name": "mifa"}]}
    )
    result = compare(scenario, seeds=1, out=tmp_path / "all", parallel=1)
    assert result.exit_code == 0
    assert result.difference_notes == ({} if mark is None else {"own": mark})
    assert (f"({mark})" in table(tmp_path / "all", format="text")) == bool(mark)


def test_command_line_variant_error_names_the_variant() -> None:
    lines = append_scenario_variants(SCENARIO, "fedavg", ["half:client.lrx=0.1"], [])
    with pytest.raises(ScenarioError) as error:
        load_scenario_with_strategies(SCENARIO, lines, [])
    assert str(error.value).startswith("--variant half: client.lrx: unknown key")


def test_each_error_names_its_variant() -> None:
    lines = append_scenario_variants(SCENARIO, "fedavg", ["a:client.lr=0.01", "b:clint.lr=3", "c:client.lr=-1"], [])
    with pytest.raises(ScenarioError) as error:
        load_scenario_with_strategies(SCENARIO, lines, [])
    assert [line[:23] for line in str(error.value).splitlines()] == [
        "--variant b: clint.lr: ",
        "--variant c: client.lr:",
    ]


def test_variant_error_has_line_and_column(tmp_path: Path) -> None:
    file = tmp_path / "s.yaml"
    text = "name: x\nrounds: 2\ndata: {dataset: digits, clients: 9}\nmodel: {name: linear}\ncompare:\n"
    file.write_text(f"{text}- name: y\n  client: {{lr: -1}}\n")
    with pytest.raises(ScenarioError, match=r"s.yaml:7:16: compare.0.client.lr: must be"):
        load(file)
