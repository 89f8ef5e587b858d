"""Flower's built-in strategies run unchanged on fedsim's back ends, with one client per node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from tests.engine.matrix import full_except

N = 8
SCENARIO: dict[str, Any] = {
    "name": "stock",
    "seed": 5,
    "rounds": 5,
    "data": {"dataset": "digits", "clients": N, "partition": {"kind": "iid"}},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "evaluate": {"every": 5},
    "engine": {"kind": "serial", "nodes": N},
}
ADAM = {"name": "stock", "flower": "FedAdam", "options": {"eta": 0.05}}
KRUM = {"name": "stock", "flower": "Krum", "options": {"num_malicious_nodes": 1}}


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("strategy", [ADAM, KRUM], ids=["fedadam", "krum"])
def test_ray_hosts_equal_serial(strategy: Any, cluster: str, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": strategy}
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    engine = {"kind": "ray", "nodes": N, "hosts": 2, "address": cluster}
    ray = fedsim.run(scenario | {"engine": engine}, out=tmp_path / "ray")
    assert serial.summary["params_sha256"] == ray.summary["params_sha256"]
    assert serial.summary["rounds"] == SCENARIO["rounds"]


@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize(
    "strategy", full_except([ADAM, {"name": "stock", "flower": "FedProx", "options": {"proximal_mu": 0.1}}], 1)
)
@pytest.mark.slow
def test_worker_processes_equal_serial(strategy: Any, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": strategy}
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    hosts = fedsim.run(scenario | {"engine": {"kind": "processes", "nodes": N, "hosts": 2}}, out=tmp_path / "hosts")
    assert serial.summary["params_sha256"] == hosts.summary["params_sha256"]


def test_flower_fedavg_matches_fedsim_fedavg(tmp_path: Path) -> None:
    stock = fedsim.run(SCENARIO | {"strategy": {"name": "stock", "flower": "FedAvg"}}, out=tmp_path / "stock")
    own = fedsim.run(SCENARIO | {"strategy": {"name": "fedavg", "weights": "examples"}}, out=tmp_path / "own")
    assert stock.summary["schedule_hash"] == own.summary["schedule_hash"]
    with np.load(tmp_path / "stock" / "params.npz") as one, np.load(tmp_path / "own" / "params.npz") as other:
        assert set(one) == set(other)
        for name in one:
            np.testing.assert_allclose(one[name], other[name], rtol=0, atol=1e-6)


def test_flower_sampling_is_reproducible(tmp_path: Path) -> None:
    half = {"name": "stock", "flower": "FedAvg", "options": {"fraction_train": 0.5}}  # draws from the global generator
    shas = {fedsim.run(SCENARIO | {"strategy": half}, out=tmp_path / k).summary["params_sha256"] for k in "ab"}
    assert len(shas) == 1


def test_round_with_too_few_clients_is_empty(tmp_path: Path) -> None:
    wants_three = {"name": "stock", "flower": "FedAvg", "options": {"min_available_nodes": 3}}
    cohorts = {"kind": "schedule", "cohorts": [[0, 1], [], [0, 1, 2, 3]]}
    run = fedsim.run(SCENARIO | {"strategy": wants_three, "participation": cohorts, "rounds": 3}, out=tmp_path / "run")
    sizes = run.rounds.query("metric == 'cohort_size'").sort_values("round").value.tolist()
    assert sizes == [0.0, 0.0, 4.0]


@pytest.mark.parametrize(
    ("strategy", "pattern"),
    [
        ({"name": "stock", "flower": "FedNone"}, r"strategy\.flower: .*FedNone.*FedAdam"),
        ({"name": "stock", "flower": "FedAdam", "options": {"etta": 1.0}}, r"strategy\.options: .*etta"),
    ],
)
def test_unknown_strategy_or_option_is_rejected(strategy: Any, pattern: str, tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=pattern):
        fedsim.run(SCENARIO | {"strategy": strategy}, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_flower_strategy_needs_one_client_per_node(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"nodes: 8\b.*\b4\b"):
        fedsim.run(SCENARIO | {"strategy": ADAM, "engine": {"kind": "serial", "nodes": 4}}, out=tmp_path / "run")


def test_failed_clients_are_dropped_as_with_fedsim_rules(tmp_path: Path) -> None:
    def counts(strategy: dict[str, str]) -> list[list[float]]:
        faults = {"rounds": 2, "faults": {"crash": 0.3, "nan": 0.3}, "on_client_error": "drop"}
        rows = fedsim.run(SCENARIO | faults | {"strategy": strategy}, out=tmp_path / strategy["name"]).rounds
        return [list(rows[rows.metric == name].value) for name in ("cohort_size", "num_crashed")]

    stock = counts({"name": "stock", "flower": "FedAvg"})
    assert stock == counts({"name": "fedavg"})
    assert sum(stock[1]) > 0


def test_natural_partition_defaults_to_one_node_per_client(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(120, 4)).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=(x[:, 0] > 0).astype(np.int64), client=np.arange(120) % 6)
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}}
    scenario = SCENARIO | {"data": data, "strategy": ADAM, "engine": {"kind": "serial"}}
    implicit = fedsim.run(scenario, out=tmp_path / "implicit")
    explicit = fedsim.run(scenario, out=tmp_path / "explicit", data__clients=6, engine__nodes=6)
    assert implicit.summary["params_sha256"] == explicit.summary["params_sha256"]
    with pytest.raises(ScenarioError, match=r"engine\.nodes: .*6"):
        fedsim.run(scenario, out=tmp_path / "wrong", engine__nodes=3)
