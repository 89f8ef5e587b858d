from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from fedsim.core import ScenarioError
from fedsim.scenario import dump, expand_sweep, from_dict, get_value_sources, load, override, scenario_hash
from fedsim.strategies.gossip import Gossip

BASE: dict[str, Any] = {
    "name": "x",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "mlp", "hidden": [8, 8]},
    "strategy": {"name": "fedstale", "beta": 0.25, "server_lr": 0.5},
}

FILE = "name: b\nrounds: 3\ndata: {dataset: digits, clients: 10}\nmodel: {name: linear}\n"


def collect_errors(options: list[str], base: dict[str, Any] = BASE) -> list[str]:
    with pytest.raises(ScenarioError) as error:
        from_dict(base, options)
    return str(error.value).splitlines()


def test_options_replace_values_and_follow_yaml_1_2() -> None:
    scenario = from_dict(BASE, ["strategy.beta=1e-3", "name=no", "model.hidden.1=012", "client={local_steps: 2}"])
    assert scenario.strategy.beta == 0.001
    assert scenario.name == "no"
    assert scenario.model.hidden == (8, 12)
    assert scenario.client.local_steps == 2


def test_last_repeated_override_wins() -> None:
    assert from_dict(BASE, ["seed=1", "seed=2"]).seed == 2


def test_switching_kind_keeps_shared_options_in_any_order() -> None:
    for options in (["strategy.name=fedau", "strategy.cutoff=7"], ["strategy.cutoff=7", "strategy.name=fedau"]):
        strategy = from_dict(BASE, options).strategy
        assert (strategy.name, strategy.cutoff, strategy.server_lr) == ("fedau", 7, 0.5)


@pytest.mark.parametrize("value", [{"name": "fedstale"}, {"name": "fedavg"}, "fedstale"])
def test_override_with_kind_replaces_section(value: Any) -> None:
    result = from_dict(BASE, [("strategy", value)])
    assert result == from_dict({**BASE, "strategy": value})
    assert result == from_dict(BASE, [f"strategy={json.dumps(value)}"])
    assert result == expand_sweep(from_dict({**BASE, "sweep": {"strategy": [value]}}))[0]


def test_override_with_kind_replaces_nested_section() -> None:
    modulated = {"kind": "bernoulli", "probabilities": 0.5, "modulate": {"kind": "sine", "amplitude": 0.1}}
    result = from_dict({**BASE, "participation": modulated}, ["participation.modulate={kind: sine}"]).participation
    assert (result.probabilities, result.modulate.amplitude) == (0.5, 0.3)


def test_schedule_file_override_replaces_listed_cohorts() -> None:
    base = {**BASE, "participation": {"kind": "schedule", "cohorts": [[0]]}}
    with pytest.raises(ScenarioError, match=r"gone\.npz: cannot be read"):
        from_dict(base, ["participation={kind: schedule, file: gone.npz}"])


def test_override_without_kind_is_merged() -> None:
    strategy = from_dict(BASE, ["strategy={beta: 1}"]).strategy
    assert (strategy.name, strategy.beta, strategy.server_lr) == ("fedstale", 1, 0.5)


def test_nested_override_applies_after_parent_in_any_order() -> None:
    for options in (["strategy={name: fedau}", "strategy.cutoff=7"], ["strategy.cutoff=7", "strategy={name: fedau}"]):
        assert from_dict(BASE, options).strategy.cutoff == 7


def test_last_override_of_a_key_wins() -> None:
    whole = "strategy={name: fedau, cutoff: 3}"
    assert from_dict(BASE, ["strategy={name: fedau}", "strategy.cutoff=7", whole]).strategy.cutoff == 3
    assert from_dict(BASE, [whole, "strategy.cutoff=7"]).strategy.cutoff == 7
    assert from_dict(BASE, ["probe.every=5", "probe.draws=9", "probe=null"]).probe is None


@pytest.mark.parametrize("option", ["data.partition={kind: shards}", "data={partition: {kind: shards}}"])
def test_override_with_kind_replaces_at_any_depth(option: str) -> None:
    base = {**BASE, "data": {**BASE["data"], "partition": {"kind": "shards", "per_client": 3}}}
    assert from_dict(base, [option]).data.partition.per_client == 2


def test_null_resets_optional_value() -> None:
    base = {**BASE, "client": {"local_steps": 3}}
    scenario = from_dict(base, ["client.local_steps=null", "client.local_epochs=2"])
    assert (scenario.client.local_steps, scenario.client.local_epochs) == (None, 2)


@pytest.mark.parametrize(
    ("option", "meant"),
    [
        ("data.partition.kind=label_share", "label_shares"),
        ("data.dataset=digts", "digits"),
        ("data.partition.kind=dirichlt", "dirichlet"),
        ("average_rounds=5", "server.average_rounds"),
        ("client.local_step=5", "local_steps"),
    ],
)
def test_one_mistake_gives_one_error_with_the_right_hint(option, meant):
    base = {**BASE, "data": {**BASE["data"], "partition": {"kind": "dirichlet", "alpha": 0.1}}}
    error, *others = collect_errors([option], base)
    assert others == []
    assert error.endswith(f"did you mean {meant!r}?")


def test_errors_quote_the_override() -> None:
    assert collect_errors(["seed=1", "strategy.bta=0.3"]) == [
        "--set strategy.bta=0.3: strategy.bta: unknown key; did you mean 'beta'?"
    ]
    assert collect_errors(["seed"]) == ["--set seed: write it as key=value, for instance seed=2; got 'seed'"]
    assert collect_errors(["model.hidden.5=3"]) == [
        "--set model.hidden.5=3: model.hidden.5: the list has no item 5; its indices are 0 to 1"
    ]
    assert collect_errors(["seed=[1"])[0].startswith("--set seed=[1: seed: not valid YAML")
    assert collect_errors(["a..b=1"]) == ["--set a..b=1: 'a..b' is not a valid key; write it like strategy.beta"]


def test_override_errors_keep_their_order() -> None:
    places = [
        line.split(": ")[0] for line in collect_errors(["rounds=x", "client.lr=-1", "rounds=0", "data.clients=no"])
    ]
    assert places == ["--set client.lr=-1", "--set rounds=0", "--set data.clients=no"]


def test_quoted_override_is_shortened_escaped_and_redacted() -> None:
    (line,) = collect_errors(["name=[" + "x" * 500 + "]"])
    assert line.startswith("--set name=[xxx")
    assert "...: name: " in line
    assert collect_errors(["seed=[1,\n2]"])[0].startswith("--set seed=[1,\\n2]: seed: ")
    assert "secret" not in collect_errors(["metrics.stroe=postgresql://me:secret@host/runs"])[0]


def test_python_override_is_quoted_like_a_set_option() -> None:
    with pytest.raises(ScenarioError, match=r"^--set strategy\.beta=-1: strategy\.beta: must be"):
        from_dict(BASE, [("strategy.beta", -1)])


def test_overrides_can_index_lists() -> None:
    group = {"kind": "groups", "groups": [{"share": 0.5, "process": {"kind": "full"}}, {"process": {"kind": "full"}}]}
    scenario = from_dict(
        {**BASE, "participation": group, "strategy": {"name": "fedavg"}}, ["participation.groups.0.share=0.2"]
    )
    assert scenario.participation.groups[0].share == 0.2


def write(folder: Path, name: str, text: str) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)
    return folder / name


def test_file_overrides_its_base(tmp_path: Path) -> None:
    write(
        tmp_path,
        "base.yaml",
        FILE + "client: {lr: 0.5, batch_size: 4}\nstrategy: {name: fedstale, beta: 0.1}\n",
    )
    child = write(tmp_path, "child.yaml", "extends: base.yaml\nname: c\nclient: {lr: 0.25}\nstrategy: {name: mifa}\n")
    scenario = load(child, ["rounds=7"])
    assert (scenario.name, scenario.rounds, scenario.strategy.name) == ("c", 7, "mifa")
    assert (scenario.client.lr, scenario.client.batch_size) == (0.25, 4)
    result = get_value_sources(scenario)
    keys = ("name", "rounds", "client.lr", "client.batch_size", "client.momentum", "strategy.name", "strategy.init")
    assert [result[key].source for key in keys] == ["file", "--set", "file", "base", "default", "file", "default"]
    place = result["client.batch_size"].location
    assert place is not None
    assert (Path(place.file).name, place.line) == ("base.yaml", 5)


def test_input_paths_are_relative_to_base_in_another_folder(tmp_path: Path) -> None:
    base = "name: b\nrounds: 3\ndata: {dataset: npz, path: a.npz, clients: 3}\nmodel: {name: linear}\n"
    write(tmp_path / "common", "base.yaml", base)
    child = write(tmp_path / "own", "child.yaml", "extends: ../common/base.yaml\n")
    with pytest.raises(ScenarioError, match=r"common/a\.npz"):
        load(child)


def test_a_mapping_may_extend_a_file(tmp_path: Path) -> None:
    write(tmp_path, "base.yaml", FILE)
    assert from_dict({"extends": "base.yaml", "rounds": 4}, folder=str(tmp_path)).rounds == 4


def test_override_merges_with_earlier_override() -> None:
    client = from_dict(BASE, ["client={batch_size: 3, lr: 1}", "client.lr=0.5", "client.momentum=0.25"]).client
    assert (client.batch_size, client.lr, client.momentum) == (3, 0.5, 0.25)


def test_override_keeps_changes_made_with_replace() -> None:
    changed = replace(from_dict(BASE), seed=9)
    assert (override(changed, ["rounds=5"]).seed, override(changed, ["rounds=5"]).rounds) == (9, 5)


def test_override_recomputes_dependent_defaults() -> None:
    loaded = from_dict({**BASE, "data": {"dataset": "digits", "clients": 2}})
    assert loaded.engine.nodes == 2
    assert override(loaded, ["data.clients=50"]).engine.nodes == 4


def test_sweep_can_switch_strategy_and_recomputes_defaults() -> None:
    loaded = from_dict(
        {**BASE, "sweep": {"strategy": [{"name": "fedavg"}, {"name": "fedstale", "beta": 1}], "data.clients": [2, 9]}}
    )
    runs = expand_sweep(loaded)
    assert [(run.strategy.name, run.engine.nodes) for run in runs] == [
        ("fedavg", 2),
        ("fedavg", 4),
        ("fedstale", 2),
        ("fedstale", 4),
    ]
    assert runs[2].strategy.server_lr == 1


@pytest.mark.parametrize(
    "options", [["sweep.client.lr=[0.1, 0.5]"], ["sweep.client.lr=[0.1, 0.2]", "sweep.client.lr.1=0.5"]]
)
def test_override_can_set_sweep_values(options: list[str]) -> None:
    assert [run.client.lr for run in expand_sweep(from_dict(BASE, options))] == [0.1, 0.5]


def test_switching_preset_replaces_values_of_dumped_preset() -> None:
    written = yaml.safe_load(dump(from_dict({**BASE, "strategy": {"name": "gossip", "preset": "tian2024"}})))
    assert from_dict(written).strategy == Gossip(preset="tian2024")
    assert from_dict(written, ["strategy.preset=plain"]).strategy == Gossip(preset="plain")


def test_invalid_sweep_value_is_reported_once_with_location(tmp_path: Path) -> None:
    text = FILE + "sweep:\n  client.lr: [0.1, -1]\n  seed: [1, 2, 3]\n"
    with pytest.raises(ScenarioError) as error:
        expand_sweep(write(tmp_path, "s.yaml", text))
    assert [(p.line, p.column, p.key) for p in error.value.problems] == [(6, 20, "client.lr")]


def test_a_sweep_of_too_many_runs_is_rejected() -> None:
    with pytest.raises(ScenarioError, match="makes 1,000,000 runs"):
        expand_sweep(from_dict({**BASE, "sweep": {"seed": list(range(1000)), "rounds": list(range(1, 1001))}}))


def test_switching_engine_keeps_nodes_and_hash() -> None:
    base = {**BASE, "engine": {"kind": "serial", "nodes": 3}}
    ray = from_dict(base, ["engine.kind=ray", "engine.hosts=2"])
    assert (ray.engine.nodes, ray.engine.hosts) == (3, 2)
    assert scenario_hash(ray) == scenario_hash(from_dict(base))


def test_switching_strategy_drops_options_of_different_type() -> None:
    base = {**BASE, "strategy": {"name": "fedavg", "normalise": "population", "weights": "examples", "server_lr": 0.5}}
    strategy = from_dict(base, ["strategy.name=fedvarp", "strategy.weights=uniform"]).strategy
    assert (strategy.normalise, strategy.server_lr) == ("participants", 0.5)
