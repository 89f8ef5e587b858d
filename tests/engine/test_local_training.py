"""Local training options give identical results on hosts, after a resume and in gossip."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.engine.run.run import resume
from fedsim.scenario import from_dict, scenario_hash
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

SCENARIO: dict[str, Any] = {
    "name": "local",
    "seed": 5,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 12, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {
        "local_steps": 3,
        "batch_size": 16,
        "lr": 0.02,
        "optimizer": "adam",
        "betas": [0.8, 0.95],
        "clip_norm": 0.5,
        "schedule": {"kind": "inverse_sqrt", "offset": 2},
        "drop_last": True,
        "carry_batches": True,
        "augment": ["crop", "flip"],
    },
    "participation": {"kind": "bernoulli", "probabilities": {"law": "uniform", "low": 0.2, "high": 0.9}},
    "checkpoint": {"every": 3},
    "evaluate": {"every": 100},
}
GOSSIP = {**SCENARIO, "strategy": {"name": "gossip", "topology": {"kind": "ring"}}}


def sha(run: Any) -> str:
    return str(run.summary["params_sha256"])


@pytest.mark.parametrize("scenario", [SCENARIO, GOSSIP], ids=["server", "gossip"])
def test_resumed_run_equals_uninterrupted_run(scenario: dict[str, Any], tmp_path: Path) -> None:
    fedsim.run(scenario, out=tmp_path / "parts", rounds=3)
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    assert sha(resume(tmp_path / "parts", rounds=6)) == sha(whole)


@pytest.mark.parametrize("scenario", [SCENARIO, GOSSIP], ids=["server", "gossip"])
def test_two_hosts_equal_serial(scenario: dict[str, Any], two_hosts: dict[str, Any], tmp_path: Path) -> None:
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    assert sha(fedsim.run({**scenario, "engine": two_hosts}, out=tmp_path / "hosts")) == sha(serial)


def test_gossip_clients_keep_optimizer_state(tmp_path: Path) -> None:
    fedsim.run(GOSSIP, out=tmp_path / "run", rounds=3)
    (folder,) = (tmp_path / "run" / "checkpoints").glob("*3")
    for node in range(4):
        state, models = (np.load(folder / f"node-{node}.gossip.{name}.rows.npy") for name in ("optimizer", "model"))
        assert state.shape[1] == 2 * models.shape[1] + 1
        assert set((state[:, -1] % 3).tolist()) == {0.0}


@pytest.mark.parametrize("scenario", [SCENARIO, GOSSIP], ids=["server", "gossip"])
def test_carried_batches_depend_only_on_own_participation(scenario: dict[str, Any], tmp_path: Path) -> None:
    """Client 0 sees the same batches whether it was absent in between or not: only its participations count."""
    client = {"local_steps": 1, "batch_size": 4, "lr": 0.0, "carry_batches": True}
    seen = []
    for cohorts in ([[0], [1], [0, 2], [0]], [[0], [0], [0], [3]]):
        participation = {"kind": "schedule", "cohorts": cohorts}
        one = {**scenario, "client": client, "participation": participation, "rounds": 4, "evaluate": {"every": 1}}
        run = fedsim.run(one, out=tmp_path / str(len(seen)))
        losses = run.rounds.query("metric == 'train_loss'").set_index("round")["value"]
        seen.append(losses)
    alone, carried = seen[1], seen[0]
    assert carried[1] == alone[1]
    assert carried[4] == alone[3]
    assert alone[2] != alone[1]


@pytest.mark.parametrize(
    "option", full_except([{}, {"drop_last": True}, {"augment": ["crop", "flip"]}, {"carry_batches": True}], 2, 3)
)
def test_nodes_batched_together_equal_separate_nodes(
    option: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = {"local_steps": 3, "batch_size": 16, "schedule": {"kind": "power", "exponent": 0.5, "by": "step"}}
    scenario = {**SCENARIO, "client": {**work, **option}, "rounds": 3}
    shared = fedsim.run(scenario, out=tmp_path / "shared")
    monkeypatch.setattr("fedsim.clients.kernels.native.kernel.NativeKernel.gains_from_joining", lambda kernel: False)
    assert sha(fedsim.run(scenario, out=tmp_path / "alone")) == sha(shared)


def test_default_client_options_do_not_change_scenario_hash() -> None:
    plain = {**SCENARIO, "client": {"lr": 0.02}}
    defaults = {"optimizer": "sgd", "nesterov": False, "betas": None, "eps": None, "clip_norm": None, "schedule": None}
    defaults |= {"drop_last": False, "carry_batches": False, "augment": []}
    assert scenario_hash(from_dict({**plain, "client": {"lr": 0.02, **defaults}})) == scenario_hash(from_dict(plain))
    assert scenario_hash(from_dict(SCENARIO)) != scenario_hash(from_dict(plain))
