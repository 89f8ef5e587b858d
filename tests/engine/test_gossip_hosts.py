"""Gossip on Ray: it equals the serial run, sends no model through the driver, and survives a lost host."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import ray

import fedsim
from fedsim.backends.flower_records import decode_node_command
from fedsim.backends.ray.grid import RayGrid
from fedsim.backends.ray.hosts import ClusterMachine, RayActorPool
from tests.combinations.cases import change

pytestmark = pytest.mark.ray

SCENARIO: dict[str, Any] = {
    "name": "gossip",
    "seed": 3,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 14, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [16, 16]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1, "momentum": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "faults": {"crash": 0.1},
    "on_client_error": "drop",
    "strategy": {
        "name": "gossip",
        "topology": {"kind": "fresh_regular", "degree": 4},
        "preset": "corrected",
        "edge_drop_fraction": 0.1,
    },
    "evaluate": {"every": 3},
}
TICKS = {"interval": [1, 3], "buffer": 2, "delay": {"kind": "uniform", "low": 0, "high": 2}, "loss": 0.1}
ONE_PROCESS = {"kind": "serial", "nodes": 5}


def hosts(count: int, cluster: str) -> dict[str, Any]:
    return {"kind": "ray", "nodes": 5, "hosts": count, "address": cluster}


@pytest.mark.slow
@pytest.mark.parametrize("ticks", [pytest.param(None, marks=pytest.mark.full), TICKS], ids=["rounds", "ticks"])
def test_ray_hosts_equal_serial(ticks: Any, cluster: str, tmp_path: Path) -> None:
    scenario = {**SCENARIO, "strategy": {**SCENARIO["strategy"], "asynchronous": ticks}}
    serial = fedsim.run({**scenario, "engine": ONE_PROCESS}, out=tmp_path / "serial")
    run = fedsim.run({**scenario, "engine": hosts(2, cluster)}, out=tmp_path / "ray")
    assert len(run.summary["engine"]["hosts"]) == 2
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    assert run.final == serial.final
    for metric in ("bytes_up", "bytes_down", "bytes_exchanged", "variance_merged.layers.0.weight", "num_crashed"):
        one, other = (list(r.rounds.query(f"metric == '{metric}'")["value"]) for r in (serial, run))
        assert one == other


@pytest.mark.full
def test_no_model_passes_through_driver(cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    passed: list[int] = []
    send, collect = RayGrid.send_job, RayGrid._wait_for_job_result

    def counted_send(self: Any, job: Any, parcel: Any) -> Any:
        passed.append(len(ray.cloudpickle.dumps(job.calls)))
        assert all(isinstance(reference, ray.ObjectRef) for _, reference in self.published)
        return send(self, job, parcel)

    def counted_collect(self: Any, job: Any) -> Any:
        replies, seconds, published = collect(self, job)
        passed.append(len(ray.cloudpickle.dumps(replies)))
        assert all(isinstance(reference, ray.ObjectRef) for reference in published)
        return replies, seconds, published

    monkeypatch.setattr(RayGrid, "send_job", counted_send)
    monkeypatch.setattr(RayGrid, "_wait_for_job_result", counted_collect)
    totals = []
    for width in (8, 800):
        passed.clear()
        scenario = {**SCENARIO, "model": {"name": "mlp", "hidden": [width]}, "engine": hosts(2, cluster)}
        run = fedsim.run(scenario, out=tmp_path / str(width))
        totals.append(sum(passed))
        assert len(passed) >= 2 * 2 * 6
    size = run.rounds.query("metric == 'bytes_exchanged'")["value"].sum()
    assert size > 1e7
    assert totals[1] < 1.05 * totals[0] + 1000
    assert max(passed) < 4 * 800 * 64  # one model is larger than anything that passed


@pytest.mark.full
@pytest.mark.parametrize(("victim", "phase"), [(0, "train.merge"), (1, "train.merge"), (1, "train")])
def test_a_lost_host_rolls_the_run_back_to_identical_results(
    victim: int, phase: str, cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert_host_loss_changes_nothing(SCENARIO, victim, phase, cluster, tmp_path, monkeypatch)


def assert_host_loss_changes_nothing(scenario, victim, phase, cluster, tmp_path, monkeypatch):
    scenario = {**scenario, "checkpoint": {"every": 2}}
    serial = fedsim.run({**scenario, "engine": ONE_PROCESS}, out=tmp_path / "serial")
    killed: list[int] = []
    submit = RayGrid.submit_messages

    def kill_and_submit(self: Any, batch: Any) -> None:
        kinds = {(message.metadata.group_id, message.metadata.message_type) for message in batch.values()}
        # With `churn`, clients pull in this round and in the one that is then repeated.
        if ("6", phase) in kinds and not killed:
            killed.append(victim)
            ray.kill(self.hosts.actors[victim], no_restart=True)
        submit(self, batch)

    monkeypatch.setattr(RayGrid, "submit_messages", kill_and_submit)
    run = fedsim.run({**scenario, "engine": hosts(2, cluster)}, out=tmp_path / "ray")
    assert killed
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    assert run.final == serial.final


@pytest.fixture
def foreign_rows(monkeypatch):
    """Treat each host as a machine. Return the clients whose models each merge gets from the other one."""
    received, locate = [], RayGrid.locate_publications

    def watch(grid, job):
        locations = locate(grid, job)
        if decode_node_command(job.calls[0][1])[0] == "merge":
            own = [location for host, location in grid.published if host == job.host]
            parts = ray.get([location for location in locations if location not in own])
            received.append([client for part in parts for rows in part.values() for client in rows.clients])
        return locations

    monkeypatch.setattr(RayGrid, "locate_publications", watch)
    monkeypatch.setattr(RayActorPool, "machines", 2)
    # On a busy computer, one host may seem slow and lose its nodes.
    monkeypatch.setattr("fedsim.backends.placement.NODE_MOVE_GAIN", float("inf"))
    monkeypatch.setattr(
        RayActorPool, "list_machines", lambda pool: [ClusterMachine("", 2**40, [*nodes]) for nodes in pool.nodes_of]
    )
    return received


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"strategy.rejoin": "pull"},
        pytest.param({"strategy.asynchronous": TICKS}, marks=pytest.mark.full),
        pytest.param({"strategy.tracking": True, "client.momentum": 0, "uplink": "float16"}, marks=pytest.mark.full),
    ],
    ids=["pull", "ticks", "compressed tracking"],
)
def test_machine_receives_only_the_models_that_it_merges(keys, foreign_rows, cluster, tmp_path):
    # The even and the odd clients each form a path, and one edge joins them.
    topology = {"kind": "edges", "pairs": [[0, 1], *([i, i + 2] for i in range(12))]}
    scenario = change(SCENARIO, {"strategy.topology": topology, "rounds": 15, **keys})
    serial = fedsim.run({**scenario, "engine": ONE_PROCESS | {"nodes": 2}}, out=tmp_path / "serial")
    run = fedsim.run({**scenario, "engine": hosts(2, cluster) | {"nodes": 2}}, out=tmp_path / "ray")
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    assert set(map(tuple, foreign_rows)) == {(), (0,), (1,)}


@pytest.mark.full
@pytest.mark.usefixtures("foreign_rows")
@pytest.mark.parametrize("phase", ["train.offer", "train", "train.merge"])
def test_churn_survives_a_lost_machine(phase, cluster, tmp_path, monkeypatch):
    scenario = SCENARIO | {"strategy": {"name": "gossip", "preset": "churn"}}
    assert_host_loss_changes_nothing(scenario, 1, phase, cluster, tmp_path, monkeypatch)
