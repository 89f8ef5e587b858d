"""Base files, references to other keys, and environment variables in paths."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from jsonschema import Draft7Validator

from fedsim.core import ScenarioError
from fedsim.core.releases import RUN_FORMAT
from fedsim.scenario import (
    dump,
    expand_sweep,
    find_warnings,
    from_dict,
    get_value_sources,
    json_schema,
    load,
    override,
    scenario_hash,
)
from fedsim.scenario.loading import from_stored_dict
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.tuning_options import read_tuning_request

BASE = {"name": "x", "rounds": 8, "data": {"dataset": "digits", "clients": 6}, "model": "linear"}
SCHEDULED = BASE | {"client": {"schedule": {"kind": "cosine", "rounds": "${rounds}"}}}
NET = "from torch import nn\n\ndef net(num_classes: int, text: str = '', free=None):\n    return nn.Linear(64, 10)\n"


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(content if isinstance(content, str) else json.dumps(content))
    return name


def write_arrays(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    np.savez(name, x=np.zeros((60, 4), "float32"), y=np.arange(60) % 3)


def find_problems(file):
    with pytest.raises(ScenarioError) as error:
        load(file)
    return error.value.problems


def test_composed_scenario_has_the_hash_of_the_written_one(monkeypatch):
    write_arrays("store/d.npz")
    monkeypatch.setenv("DATA", str(Path("store").absolute()))
    write("lab/common.yaml", SCHEDULED | {"data": {"dataset": "npz", "path": "${DATA}/d.npz", "clients": 6}})
    write("lab/fast.yaml", {"extends": "common.yaml", "client": {"lr": 0.5, "batch_size": 2}})
    write("small.yaml", {"client": {"batch_size": 4}})
    composed = load(write("s.yaml", {"extends": ["lab/fast.yaml", "small.yaml"], "seeds": 10}), ["rounds=30"])
    client = {"lr": 0.5, "batch_size": 4, "schedule": {"kind": "cosine", "rounds": 30}}
    written = from_dict(BASE | {"client": client, "data": {"dataset": "npz", "path": "store/d.npz", "clients": 6}})
    assert scenario_hash(composed) == scenario_hash(written)
    assert "${" not in dump(composed)


def test_shared_base_does_not_undo_a_change():
    write("common.yaml", BASE)
    write("a.yaml", "extends: common.yaml\nrounds: 20")
    write("b.yaml", "extends: common.yaml\nseed: 3")
    scenario = from_dict({"extends": ["a.yaml", "b.yaml"]})
    assert (scenario.rounds, scenario.seed) == (20, 3)


@pytest.mark.slow
def test_chain_may_be_deeper_than_the_call_stack():
    write("0.yaml", BASE)
    for number in range(1, 1100):
        write(f"{number}.yaml", f"extends: {number - 1}.yaml")
    assert load("1099.yaml").rounds == 8


def test_each_path_starts_at_its_own_file():
    write_arrays("middle/d.npz")
    write("deep/net.py", NET)
    write("deep/a.yaml", BASE | {"model": "./net.py:net", "data": {"dataset": "npz", "clients": 3}})
    write("middle/b.yaml", "extends: ../deep/a.yaml\ndata: {path: d.npz}")
    scenario = from_dict({"extends": "middle/b.yaml"})
    assert Path(scenario.data.path).samefile("middle/d.npz")
    assert scenario.model.name.endswith("/deep/net.py:net")


def test_cycle_of_files_is_reported_where_it_closes():
    write("a.yaml", "extends: b.yaml")
    write("b.yaml", "seed: 1\nextends: [a.yaml]")
    (problem,) = find_problems(write("s.yaml", "extends: a.yaml"))
    assert (problem.file, problem.line, problem.key) == ("b.yaml", 2, "extends")
    assert "a.yaml -> b.yaml -> a.yaml" in problem.message


def test_errors_name_their_file_and_line():
    write("a.yaml", BASE)
    write("b.yaml", "extends: a.yaml\n\nseed: -1")
    write("c.yaml", "extends: b.yaml\nvalidation: ${rounds}")
    problems = find_problems(write("s.yaml", "extends: c.yaml"))
    assert [(p.file, p.line, p.key) for p in problems] == [("b.yaml", 3, "seed"), ("c.yaml", 2, "validation")]


def test_reference_follows_every_override():
    study = {
        "across": {"rounds": [5, 6]},
        "compare": ["fedavg", {"name": "long", "rounds": 7}],
        "tune": {"grid": {"client.lr": [0.1]}, "trials": {"rounds": 2}},
    }
    scenario = from_dict(SCHEDULED | study)
    plan = plan_comparison(scenario, (0,), None, None, read_tuning_request(scenario))
    runs = [run.scenario for run in plan.list_runs()]
    runs += expand_sweep(SCHEDULED | {"sweep": {"rounds": [3, 4]}})
    runs += [from_dict(SCHEDULED, ["rounds=8"]), override(replace(scenario, seed=1), ["rounds=9"])]
    assert {(run.rounds, run.client.schedule.rounds) for run in runs} == {(count, count) for count in range(2, 10)}


def test_reference_in_an_entry_follows_its_trials():
    entry = {"name": "fedavg", "server_schedule": {"kind": "linear", "rounds": "${rounds}"}}
    scenario = from_dict(BASE | {"compare": [entry], "tune": {"grid": {"client.lr": [1]}, "trials": {"rounds": 2}}})
    runs = plan_comparison(scenario, (0,), None, None, read_tuning_request(scenario)).list_runs()
    assert [run.scenario.strategy.server_schedule.rounds for run in runs] == [8, 2]


def test_reference_reaches_defaults_other_references_and_list_items():
    overrides = ["strategy.server_lr=${client.lr}", "evaluate.every=${client.schedule.rounds}"]
    scenario = from_dict(SCHEDULED | {"model": {"name": "mlp", "hidden": [5, "${model.hidden.0}"]}}, overrides)
    assert (scenario.strategy.server_lr, scenario.evaluate.every, scenario.model.hidden) == (0.1, 8, (5, 5))


def test_override_changes_one_key_of_a_referenced_section():
    markov = {"kind": "markov", "probabilities": 0.2, "activation": 0.01}
    groups = {"b": {"size": 2, "participation": markov}, "a": {"participation": "${groups.b.participation}"}}
    scenario = from_dict(BASE | {"groups": groups}, ["groups.a.participation.probabilities=0.4"])
    b, a = (group.participation for group in scenario.groups.values())
    assert (b.probabilities, a) == (0.2, replace(b, probabilities=0.4))
    assert get_value_sources(scenario)["groups.a.participation.activation"].source == "file"


def test_entry_can_refer_to_the_strategy():
    entries = ["${strategy}", {"name": "mifa", "server_lr": "${strategy.server_lr}"}]
    scenario = from_dict(BASE | {"strategy": "fedvarp", "compare": entries}, ["strategy.server_lr=0.5"])
    runs = [run.scenario.strategy for run in plan_comparison(scenario, (0,), None, None, None).list_runs()]
    assert [(run.name, run.server_lr) for run in runs] == [("fedvarp", 0.5), ("mifa", 0.5)]
    assert not list(find_warnings(scenario))


@pytest.mark.parametrize(
    ("lines", "key", "hint"),
    [
        ("seed: ${round}", "seed", "'rounds'"),
        ("seed: ${seed}", "seed", "seed -> seed"),
        ("seed: ${rounds}\nrounds: ${seed}", "seed", "seed -> rounds -> seed"),
        ('client: {schedule: "${client}"}', "client.schedule", "cycle"),
        ("seed: ${TASK_ID}", "seed", "--set"),
        ("seed: ${seeds}\nseeds: 3", "seed", "study"),
        ("seeds: [1, 1]", "seeds", "twice"),
    ],
)
def test_bad_reference_is_reported(lines, key, hint):
    write("base.yaml", BASE)
    problems = find_problems(write("s.yaml", f"extends: base.yaml\n{lines}"))
    assert any((p.line, p.key) == (2, key) and hint in p.message for p in problems)


def test_free_text_is_not_expanded(monkeypatch):
    monkeypatch.setenv("CODE", "code")
    write("code/net.py", NET)
    for text in ("${rounds}", "${CODE}", "${data.dataset}", "${model}"):
        scenario = from_dict(BASE | {"name": text, "model": {"name": "${CODE}/net.py:net", "text": text, "free": text}})
        assert (scenario.name, scenario.model.text) == (text, text)
        assert scenario.model.free == (8 if text == "${rounds}" else text)
        assert not list(find_warnings(scenario))


def test_output_paths_folder_and_bases_are_expanded(monkeypatch):
    monkeypatch.setenv("SCRATCH", "big")
    write("big/base.yaml", BASE)
    outputs = {"checkpoint": {"every": 1, "path": "${SCRATCH}/saved"}, "metrics": {"store": "${SCRATCH}/runs.db"}}
    scenario = from_dict({"extends": "${SCRATCH}/base.yaml", "folder": "${SCRATCH}"} | outputs)
    assert (scenario.checkpoint.path, scenario.metrics.store) == ("big/saved", "big/runs.db")
    assert Path(scenario.folder).samefile("big")


@pytest.mark.parametrize("is_empty", [False, True])
def test_unset_variable_stays_with_a_warning(is_empty, monkeypatch):
    monkeypatch.setenv("SCRATCH", "")
    if not is_empty:
        monkeypatch.delenv("SCRATCH")
    scenario = from_dict(BASE | {"checkpoint": {"every": 1, "path": "${SCRATCH}/saved"}})
    (warning,) = find_warnings(scenario, single_run=True)
    assert (scenario.checkpoint.path, warning.key) == ("${SCRATCH}/saved", "checkpoint.path")
    with pytest.raises(ScenarioError, match="variable SCRATCH"):
        from_dict(BASE | {"data": {"dataset": "npz", "path": "${SCRATCH}/d.npz", "clients": 2}})


def test_path_that_exists_as_written_is_kept(monkeypatch):
    monkeypatch.setenv("DATA", "elsewhere")
    write_arrays("lab/${DATA}/d.npz")
    write("lab/s.yaml", BASE | {"data": {"dataset": "npz", "path": "${DATA}/d.npz", "clients": 2}})
    for scenario in (load("lab/s.yaml"), from_dict({"extends": "lab/s.yaml"})):
        assert scenario.data.path.endswith("${DATA}/d.npz")
        assert not list(find_warnings(scenario))


def test_stored_scenario_is_not_expanded(monkeypatch):
    monkeypatch.setenv("SCRATCH", "big")
    mapping = BASE | {"checkpoint": {"every": 1, "path": "${SCRATCH}/saved"}}
    write("run/.run.json", {"format": RUN_FORMAT.version, "first_format": RUN_FORMAT.version})
    resumed = from_stored_dict(mapping, ".")
    copy = load(write("run/scenario.yaml", mapping))
    for scenario in (resumed, copy, override(resumed, ["rounds=9"]), override(replace(copy, seed=1), ["rounds=9"])):
        assert scenario.checkpoint.path == "${SCRATCH}/saved"


def test_schema_knows_the_composing_keys():
    schema = Draft7Validator(json_schema())
    assert schema.is_valid({"extends": ["a.yaml", "b.yaml"], "seeds": 10})
    assert schema.is_valid(SCHEDULED | {"seed": "${rounds}", "seeds": [1, 4]})
    assert not schema.is_valid(SCHEDULED | {"seed": "rounds"})
    assert not schema.is_valid(BASE | {"client": {"lr": "rounds"}})
