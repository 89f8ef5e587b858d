"""`memory.of`: how stored updates are scaled when the learning rate changes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from fedsim.engine.run.run import resume
from fedsim.scenario import from_dict, scenario_hash
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

FALLING = """
name: falling
rounds: 40
data: {{dataset: quadratic, centers: [[-1.0], [1.0]]}}
model: {{name: point, init: [0.3]}}
client: {{local_steps: 1, lr: 0.5, lr_decay: 0.9}}
participation: {{kind: schedule, cohorts: {cohorts}}}
strategy: {{name: {strategy}}}
{memory}
"""
COHORTS = [[0, 1], *[[0]] * 39]

# Both clients train in round 1, then client 0 alone, one step each. An independent loop over the papers' recurrences
# gave these values, storing either gradients (MIFA's Algorithm 1, FedVARP's Algorithm 2) or the deltas as sent.
FINAL_MODELS = {
    ("mifa", ""): -0.25761,
    ("fedvarp", ""): -0.23984,
    ("mifa", "memory: {of: gradient}"): -0.25761,
    ("mifa", "memory: {of: update}"): 3.84926,
    ("fedvarp", "memory: {of: update}"): 3.96900,
}
SCENARIO: dict[str, Any] = {
    "name": "falling",
    "seed": 5,
    "rounds": 8,
    "data": {"dataset": "digits", "clients": 12, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 16, "lr": 0.2, "lr_decay": 0.8},
    "participation": {"kind": "bernoulli", "probabilities": {"law": "uniform", "low": 0.2, "high": 0.9}},
    "strategy": {"name": "fedvarp"},
    "evaluate": {"every": 100},
}
IP = {"name": "fedvarp", "normalise": "inverse_probability"}


def sha(run: Any) -> str:
    return str(run.summary["params_sha256"])


@pytest.mark.parametrize(("strategy", "memory"), FINAL_MODELS)
def test_decaying_rate_matches_reference_recurrence(strategy: str, memory: str, tmp_path: Path) -> None:
    file = tmp_path / "falling.yaml"
    file.write_text(FALLING.format(cohorts=COHORTS, strategy=strategy, memory=memory))
    assert main(["run", str(file), "--out", str(tmp_path / "run"), "--quiet"]) == 0
    with np.load(tmp_path / "run" / "params.npz") as params:
        assert params["point"].item() == pytest.approx(FINAL_MODELS[strategy, memory], abs=5e-6)


@pytest.mark.parametrize("strategy", ["mifa", "fedvarp", "fedar"])
def test_step_schedule_matches_equivalent_decay(strategy: str, tmp_path: Path) -> None:
    file = tmp_path / "falling.yaml"
    text = FALLING.replace("lr_decay: 0.9", "schedule: {{kind: step, every: 1, factor: 0.9}}")
    file.write_text(text.format(cohorts=COHORTS, strategy=strategy, memory=""))
    assert main(["run", str(file), "--out", str(tmp_path / "run"), "--quiet"]) == 0
    with np.load(tmp_path / "run" / "params.npz") as params:
        end = params["point"].item()
    assert end == pytest.approx(FINAL_MODELS.get((strategy, ""), end), abs=5e-6)
    assert -1 <= end <= 0.3  # between the centers, nearer to the one who stays


def test_fedstale_rescales_memories_like_fedvarp(tmp_path: Path) -> None:
    stale = {"name": "fedstale", "beta": 1}
    by_default = fedsim.run({**SCENARIO, "strategy": stale}, out=tmp_path / "default")
    update = fedsim.run({**SCENARIO, "strategy": stale}, out=tmp_path / "update", memory={"of": "update"})
    varp = fedsim.run({**SCENARIO, "strategy": IP}, out=tmp_path / "varp")
    assert sha(by_default) == sha(varp) != sha(update)


@pytest.mark.parametrize(
    "strategy", full_except([{"name": "mifa"}, {"name": "fedvarp"}, IP, {"name": "fedstale"}], 1), ids=str
)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_running_mean_does_not_drift_with_decaying_rate(strategy: dict[str, Any], dtype: str, tmp_path: Path) -> None:
    memory = {"of": "gradient", "dtype": dtype, "audit": 2}
    run = fedsim.run({**SCENARIO, "strategy": strategy, "memory": memory, "rounds": 24}, out=tmp_path / "run")
    drift = run.rounds.query("metric == 'memory_drift'").value
    assert len(drift) == 12
    assert drift.max() < 1e-12


def test_resume_with_decaying_rate_is_identical(tmp_path: Path) -> None:
    saved = {**SCENARIO, "checkpoint": {"every": 4}}
    fedsim.run(saved, out=tmp_path / "parts", rounds=4)
    whole = fedsim.run(saved, out=tmp_path / "whole")
    assert sha(resume(tmp_path / "parts", rounds=8)) == sha(whole)


def test_disk_equals_ram_with_decaying_rate(tmp_path: Path) -> None:
    ram, disk = (fedsim.run(SCENARIO, out=tmp_path / tier, memory__tier=tier) for tier in ("ram", "disk"))
    assert sha(ram) == sha(disk)


def test_two_hosts_equal_serial_with_decaying_rate(two_hosts: dict[str, Any], tmp_path: Path) -> None:
    serial = fedsim.run(SCENARIO, out=tmp_path / "serial")
    assert sha(fedsim.run({**SCENARIO, "engine": two_hosts}, out=tmp_path / "hosts")) == sha(serial)


def test_probe_uses_rescaled_memories(tmp_path: Path) -> None:
    probed = {**SCENARIO, "strategy": IP, "probe": {"every": 8, "draws": 50, "betas": [1.0, 1.5]}}
    found = fedsim.run(probed, out=tmp_path / "run").summary["probe"]
    raw = fedsim.run(probed, out=tmp_path / "raw", memory={"of": "update"}).summary["probe"]
    assert found["this"] == found["fedvarp_inverse_probability"] == found["fedstale_1"]
    assert found["this"]["bias2_exact"] <= 1e-12 * (1 + found["this"]["variance_exact"])
    assert found["this"]["variance_exact"] < raw["this"]["variance_exact"]
    assert found["fedstale_1.5"]["variance_exact"] > 0


def test_memory_of_changes_hash_only_if_rate_changes() -> None:
    hashes = {
        (of, decay): scenario_hash(
            from_dict({**SCENARIO, "memory": {} if of is None else {"of": of}}, [f"client.lr_decay={decay}"])
        )
        for of in (None, "gradient", "update")
        for decay in (0.8, 1.0)
    }
    assert hashes[None, 1.0] == hashes["gradient", 1.0] == hashes["update", 1.0]
    assert hashes[None, 0.8] == hashes["gradient", 0.8] != hashes["update", 0.8]


def test_model_stops_moving_when_rate_reaches_zero(tmp_path: Path) -> None:
    vanishing = {**SCENARIO, "client": {**SCENARIO["client"], "lr_decay": 1e-40}}
    ten, more = (fedsim.run(vanishing, out=tmp_path / str(rounds), rounds=rounds) for rounds in (10, 14))
    assert sha(ten) == sha(more)
    assert more.status == "completed"
