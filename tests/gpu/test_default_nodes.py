"""A new run on one GPU has one node, so that its cohort trains in one batch. A stored run keeps its nodes."""

import json
import pickle
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import fedsim
from benchmarks.gpu_overhead import CNN
from fedsim.cli import main
from fedsim.engine.run.node_count import choose_node_count
from fedsim.scenario import from_dict, load, override, scenario_hash
from fedsim.study.cards.provenance import hash_protocol
from fedsim.study.comparison.strategy_lists import replace_strategy
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.inspection.verify import verify
from tests.gpu.scenarios import run, scenario
from tests.gpu.test_residency import last_round

pytestmark = pytest.mark.simulated

CLUSTER = {"kind": "ray", "address": "auto"}


def write_table():
    """Return a `data` section that does not state the number of clients."""
    Path("a.csv").write_text("site,x,y\n" + "".join(f"s{k % 5},{k / 7},{k % 2}\n" for k in range(100)))
    return {"dataset": "table", "path": "a.csv", "label": "y", "client": "site"}


@pytest.mark.parametrize(
    ("gpus", "engine", "alone", "in_study"),
    [
        (1, {}, 1, 1),
        (1, {"device": "auto"}, 1, 1),
        (1, {"kind": "processes", "hosts": 2}, 1, 1),
        (1, {"kind": "ray"}, 1, 1),
        (1, {"nodes": 4}, 4, 4),
        (1, {"device": "cpu"}, 4, 4),
        (0, {"device": "auto"}, 4, 4),
        (2, {}, 4, 1),
        (2, {"hosts": 1}, 1, 1),
        (2, {"kind": "serial", "device": "auto"}, 1, 1),
        (1, CLUSTER, 4, 1),
        (1, CLUSTER | {"device": "auto"}, 4, 4),
        (1, CLUSTER | {"hosts": 1, "classes": [{"nodes": [3], "resources": {"phones": 1}}]}, 4, 4),
    ],
    ids=str,
)
def test_the_default_follows_the_number_of_gpus(gpus, engine, alone, in_study, monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_COUNT", str(gpus))
    loaded = from_dict(scenario(engine={"device": "cuda"} | engine))
    assert loaded.engine.nodes == alone
    planned = PlannedRun.from_scenario("a", loaded)
    assert (choose_node_count(loaded).engine.nodes, planned.scenario.engine.nodes) == (alone, in_study)
    assert hash_protocol(planned) == hash_protocol(PlannedRun.from_scenario("a", from_dict(scenario(engine={}))))


def test_a_study_chooses_again_unless_a_program_has_set_the_nodes(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_COUNT", "2")
    loaded = from_dict(scenario(engine={"device": "cuda"}))
    for copy in (
        pickle.loads(pickle.dumps(loaded)),
        override(replace(loaded, seed=3), ["rounds=1"]),
        replace_strategy(loaded, loaded.strategy, "a"),
    ):
        assert (copy.engine.nodes, PlannedRun.from_scenario("a", copy).scenario.engine.nodes) == (4, 1)
    explicit = replace(loaded, engine=replace(loaded.engine, nodes=4))
    for copy in (explicit, override(explicit, ["rounds=1"])):
        assert PlannedRun.from_scenario("a", copy).scenario.engine.nodes == 4


def test_loading_does_not_start_cuda_and_an_unusable_gpu_leaves_the_nodes_of_a_cpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: pytest.fail("this initializes the driver"))
    loaded = from_dict(scenario(engine={"device": "auto"}))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert choose_node_count(loaded).engine.nodes == 4


@pytest.mark.parametrize("is_counted", [True, False])
def test_validate_prints_the_hash_of_the_run(is_counted, capsys):
    source = scenario(engine={"device": "cuda"}, rounds=1)
    if not is_counted:
        source["data"] = write_table()
    Path("a.yaml").write_text(json.dumps(source))
    summary = run("a.yaml")
    capsys.readouterr()
    assert main(["validate", "a.yaml"]) == 0
    assert f"hash {summary['scenario_hash'][:8]}" in capsys.readouterr().out
    if is_counted:
        assert scenario_hash(load("a.yaml")) == summary["scenario_hash"]


def test_flowers_strategies_keep_a_node_for_each_client():
    source = scenario(engine={"device": "cuda"}, strategy={"name": "stock", "flower": "FedMedian"})
    assert choose_node_count(from_dict(source, ["data.clients=3"])).engine.nodes == 3


def test_a_small_cnn_takes_the_calls_of_one_node():
    default, one, four = (last_round(CNN, rounds=2, engine__nodes=nodes)["ops"] for nodes in (None, 1, 4))
    assert default == one < four / 3


def test_a_run_records_its_nodes_and_keeps_them_on_more_gpus(monkeypatch):
    source = scenario(engine={}, strategy="fedstale", checkpoint={"every": 1}, rounds=2)
    whole, folder = run(source, rounds=3), Path(run(source)["folder"])
    assert load(folder / "scenario.yaml").engine.nodes == whole["engine"]["nodes"] == 1
    assert not verify(folder).differences
    monkeypatch.setenv("SIMULATED_CUDA_COUNT", "2")
    assert fedsim.resume(folder, rounds=3).summary["params_sha256"] == whole["params_sha256"]


def test_a_stored_run_that_names_no_nodes_keeps_four(monkeypatch):
    # Release 0.7 recorded none if only the data gave the number of clients.
    with monkeypatch.context() as patch:
        patch.setattr("fedsim.engine.run.run.choose_node_count", lambda scenario: scenario)
        folder = run(scenario(data=write_table(), engine={}, strategy="fedstale", checkpoint={"every": 3}))["folder"]
    assert fedsim.resume(folder, rounds=4).summary["engine"]["nodes"] == 4
