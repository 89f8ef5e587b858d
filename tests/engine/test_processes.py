"""`engine: processes` equals the serial engine, and `auto` chooses the faster of the two."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.api import read
from fedsim.core import CapacityError, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run import auto_engine
from fedsim.engine.run.auto_engine import choose_engine, estimate_training_seconds
from fedsim.engine.run.run import resume
from fedsim.scenario import AutoEngine, RayEngine
from fedsim.study.execution.run_execution import PlannedRun

SCENARIO: dict[str, Any] = {
    "name": "processes",
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 12},
    "model": {"name": "mlp", "hidden": [64]},
    "client": {"local_steps": 2, "batch_size": 8},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "fedstale", "beta": 0.5},
    "probe": {"every": 3, "draws": 50},
    "memory": {"audit": 2},
    "checkpoint": {"every": 2},
}


@pytest.fixture(autouse=True)
def ample_ram(monkeypatch):
    """The number of hosts would otherwise depend on this machine's free RAM."""
    monkeypatch.setattr("fedsim.engine.run.host_count.read_free_ram", lambda: 64 << 30)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("name", ["fedstale", "gossip"])
@pytest.mark.parametrize("hosts", [pytest.param(1, marks=pytest.mark.full), 3])
def test_worker_processes_equal_serial_also_after_resume(name: str, hosts: int, tmp_path: Path) -> None:
    scenario = SCENARIO | ({} if name == "fedstale" else {"strategy": {"name": name}, "probe": None, "memory": {}})
    alone = fedsim.run(scenario, out=tmp_path / "alone", engine={"kind": "serial"})
    run = fedsim.run(scenario, out=tmp_path / "hosts", engine={"kind": "processes", "hosts": hosts})
    assert run.summary["engine"]["kind"] == "processes"
    for key in ("params_sha256", "schedule_hash", "scenario_hash", "final", "probe"):
        assert run.summary[key] == alone.summary[key], key
    half = fedsim.run(scenario, out=tmp_path / "half", engine={"kind": "processes", "hosts": 2}, rounds=3)
    assert resume(half.folder, rounds=6).summary["params_sha256"] == alone.summary["params_sha256"]


def choice(**changes: Any) -> tuple[str, str]:
    experiment = build_experiment(read(SCENARIO | {"engine": {"kind": "auto"}} | changes, {}))
    engine, why = choose_engine(experiment, experiment.scenario.engine)
    return engine.kind, why


def test_auto_uses_processes_only_for_long_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto_engine, "count_usable_cores", lambda: 2)
    kind, why = choice()
    assert kind == "serial"
    assert why.startswith("serial: ")
    assert "{kind: processes}" in why
    much = {"rounds": 10_000, "client": {"local_steps": 100, "batch_size": 8}}
    kind, why = choice(**much)
    assert kind == "processes"
    assert why.startswith("processes x 2: an estimated ")
    monkeypatch.setattr(auto_engine, "count_usable_cores", lambda: 1)
    assert choice(**much)[1].startswith("serial: there is only one core")


@pytest.mark.parametrize(("nodes", "expected"), [(4, "processes"), (1, "serial")])
def test_auto_counts_the_sums_of_a_large_model_whose_steps_are_cheap(nodes, expected, monkeypatch):
    monkeypatch.setattr(auto_engine, "count_usable_cores", lambda: 2)
    kind, _ = choice(
        rounds=300,
        data={"dataset": "digits", "clients": 20},
        model={"name": "mlp", "hidden": [1000, 1000]},
        client={"local_steps": 1, "batch_size": 1},
        participation={"kind": "uniform", "size": 10},
        strategy={"name": "fedvarp"},
        engine={"kind": "auto", "nodes": nodes},
    )
    assert kind == expected


@pytest.mark.parametrize(("size", "workers", "word"), [(1, 8, "one client"), (6, 8, "together"), (6, 1, "RAM")])
def test_auto_gives_the_true_reason_for_one_process(size, workers, word, monkeypatch):
    monkeypatch.setattr(auto_engine, "count_usable_cores", lambda: 4)
    monkeypatch.setattr(auto_engine, "count_hosts_that_fit_ram", lambda _: workers)
    kind, why = choice(
        data={"dataset": "digits", "clients": 6},
        model="linear",
        participation={"kind": "uniform", "size": size},
        engine={"kind": "auto", "nodes": 1},
    )
    assert kind == "serial"
    assert word in why


def test_auto_respects_address_and_host_limit() -> None:
    assert choice(engine={"kind": "auto", "address": "head:6379", "hosts": "auto"})[0] == "ray"
    assert choice(engine={"kind": "auto", "hosts": 1})[1].startswith("serial: there is only one host")
    with pytest.raises(ScenarioError, match=r"engine\.address: .*'nowhere'"):
        read(SCENARIO | {"engine": {"kind": "auto", "address": "nowhere"}}, {})


@pytest.mark.parametrize("address", [None, "head:6379"])
def test_gpus_per_host_selects_ray_for_runs_and_studies(address: str | None) -> None:
    scenario = read(SCENARIO | {"engine": {"kind": "auto", "nodes": 2, "gpus_per_host": 0.5, "address": address}}, {})
    assert isinstance(scenario.engine, AutoEngine)
    wanted = RayEngine(nodes=2, gpus_per_host=0.5, address=address or "local")
    assert (
        choose_engine(build_experiment(scenario), scenario.engine)[0]
        == PlannedRun.from_scenario("one", scenario).scenario.engine
        == wanted
    )


def test_summary_explains_chosen_engine(tmp_path: Path) -> None:
    run = fedsim.run(SCENARIO, rounds=2, out=tmp_path / "run")
    assert run.summary["engine"]["kind"] == "serial"
    assert run.summary["engine"]["chosen"].startswith("serial: ")


def test_timeout_outside_main_thread_selects_processes() -> None:
    found: list[str] = []
    thread = threading.Thread(target=lambda: found.append(choice(client={"timeout_s": 9.0})[0]))
    thread.start()
    thread.join()
    assert found == ["processes"]


def test_predicted_work_grows_with_rounds_and_examples() -> None:
    short, long, wide = (
        estimate_training_seconds(build_experiment(read(SCENARIO | changes, {})))
        for changes in ({}, {"rounds": 60}, {"client": {"local_steps": 4, "batch_size": 8}})
    )
    assert long == pytest.approx(10 * short)
    assert wide == pytest.approx(2 * short)


def test_clients_that_train_one_by_one_are_predicted_to_take_longer() -> None:
    lanes, alone = (
        estimate_training_seconds(build_experiment(read(SCENARIO, {"client.lane": lane}))) for lane in ("auto", 1)
    )
    assert alone > 2 * lanes


@pytest.mark.parametrize(("hosts", "lane", "expected"), [(None, 1, 6), (None, "auto", 2), ("auto", "auto", 12)])
def test_hosts_are_not_limited_by_nodes(hosts, lane, expected, monkeypatch):
    monkeypatch.setattr("fedsim.engine.run.auto_engine.count_usable_cores", lambda: 64)
    monkeypatch.setattr("fedsim.engine.run.auto_engine.estimate_training_seconds", lambda _: 1e6)
    changes = {
        "data.clients": 12,
        "participation": {"kind": "uniform", "size": 6},
        "client.lane": lane,
    }
    experiment = build_experiment(read(SCENARIO, changes | {"engine": {"kind": "auto", "nodes": 2, "hosts": hosts}}))
    assert choose_engine(experiment, experiment.scenario.engine)[0].hosts == expected


def test_more_hosts_than_the_ram_holds_are_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.engine.run.host_count.read_free_ram", lambda: 120 << 20)
    with pytest.raises(CapacityError, match=r"engine\.hosts: .*\b2\b.*\b3\b"):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine={"kind": "processes", "hosts": 3})
