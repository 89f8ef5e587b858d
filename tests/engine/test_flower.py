"""`engine: flower` equals the serial engine, and keeps stored updates in `Context.state`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.clients.memory import Memory
from fedsim.core import ScenarioError
from tests import commands
from tests.gossip.test_rare import ref

SCENARIO: dict[str, Any] = {
    "name": "flower",
    "seed": 3,
    "rounds": 5,
    "data": {"dataset": "digits", "clients": 13, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_epochs": 1, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.4},
    "faults": {"crash": 0.2},
    "on_client_error": "drop",
}
FLOWER = {"kind": "flower"}


def _run(scenario: dict[str, Any], out: Path) -> Any:
    """Run a scenario in a separate process, so that the files that Ray leaves open cause no warnings here."""
    out.with_suffix(".json").write_text(json.dumps(scenario))
    return _fedsim("run", out.with_suffix(".json"), "--out", out)


def assert_same(one: Any, other: Any) -> None:
    for key in ("params_sha256", "schedule_hash", "final", "rounds", "classes"):
        assert one[key] == other[key], key


def _fedsim(*arguments: Any) -> Any:
    done = commands.fedsim(*arguments)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    folder = Path(arguments[-1] if arguments[0] == "run" else arguments[1])
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("name", ["fedavg", "fedvarp", "fedstale", "fedau", "mifa"])
def test_flower_engine_equals_serial(name: str, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": {"name": name}}
    serial = fedsim.run(scenario, out=tmp_path / "serial").summary
    flower = _run(scenario | {"engine": FLOWER}, tmp_path / "flower")
    assert flower["engine"]["kind"] == "flower"
    assert_same(flower, serial)


@pytest.mark.ray
@pytest.mark.slow
def test_flower_engine_resumes_with_stored_updates(
    tmp_path: Path,
) -> None:
    coded = {"codec": "qsgd", "feedback": "ef21"}  # EF21 adds per-client state of its own.
    scenario = SCENARIO | {"strategy": {"name": "fedstale"}, "uplink": coded}
    scenario |= {"checkpoint": {"every": 2}, "evaluate": {"every": 2}}
    whole = fedsim.run(scenario, out=tmp_path / "whole", rounds=7).summary
    _run(scenario | {"engine": FLOWER, "rounds": 4}, tmp_path / "run")
    resumed = _fedsim("resume", tmp_path / "run", "--rounds", "7")
    assert resumed["rounds"] == 7
    assert resumed["engine"]["kind"] == "flower"
    assert_same(resumed, whole)


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        {"preset": "rare"},
        {"preset": "rare", "average": ref("pick"), "topology": ref("chain")},
        {"preset": "corrected", "asynchronous": {"buffer": 2}},
    ],
)
def test_gossip_on_flower_engine_equals_serial(options: Any, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": {"name": "gossip", **options}}
    serial = fedsim.run(scenario | {"engine": {"kind": "serial", "nodes": 3}}, out=tmp_path / "serial").summary
    assert_same(_run(scenario | {"engine": FLOWER | {"nodes": 3}}, tmp_path / "flower"), serial)


@pytest.mark.parametrize(
    ("extra", "pattern"),
    [
        ({"strategy": {"name": "ifca", "clusters": 2}}, "engine.kind: "),
        ({"probe": {"every": 1}}, "probe: "),
        ({"memory": {"tier": "disk"}}, "memory.tier: "),
    ],
)
def test_unsupported_features_are_rejected_on_flower_engine(extra: Any, pattern: str, tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=pattern):
        fedsim.run({**SCENARIO, "strategy": {"name": "fedstale"}, "engine": FLOWER, **extra}, out=tmp_path / "run")


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_memory_snapshot_includes_pending_writes(dtype: Any) -> None:
    memory = Memory(3, dtype)
    memory.begin_round(1)
    memory.write(np.array([4, 2]), np.array([[1, 2, 3], [4, 5, 6]], np.float32))
    memory.begin_round(2)
    memory.write(np.array([2]), np.array([[7, 8, 9]], np.float32))
    for reopened, expected in ((2, [4, 5, 6]), (3, [7, 8, 9])):  # the round once more, or the next one
        other = Memory(3, dtype)
        other.load_snapshot(memory.snapshot())
        other.begin_round(reopened)
        assert other.read(np.array([2]))[1].tolist() == [expected]
        assert other.num_clients == 2
