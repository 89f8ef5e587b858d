"""A real Flower deployment over loopback: SuperLink, ServerApp and SuperNodes as processes, one client each."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fedsim
from tests.cluster.namespaces import BIN, Machine, Network, network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.ray,
    pytest.mark.slow,
    pytest.mark.faults,
    pytest.mark.timeout(1800),  # On a busy machine, it takes ten times as long.
]
ROOT = Path(__file__).parents[2]
ADDRESS = "127.0.0.1:39091"
FLOWER_CONFIG = f'[superlink]\ndefault = "there"\n[superlink.there]\naddress = "{ADDRESS}"\ninsecure = true\n'
WITH_LONG_HEARTBEAT = """
import runpy, sys
from flwr.supercore.corestate import in_memory_corestate, sql_corestate
in_memory_corestate.HEARTBEAT_DEFAULT_INTERVAL = sql_corestate.HEARTBEAT_DEFAULT_INTERVAL = 300
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Flower replaces an app's process that needs more than half a minute to start. A busy machine needs longer."""
SCENARIO: dict[str, Any] = {
    "name": "deployed",
    "seed": 3,
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 2, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "linear"},
    "client": {"local_epochs": 1, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0, 1], [0]]},
    "strategy": {"name": "fedstale", "probabilities": [0.5, 0.5]},
}


@pytest.fixture
def machine() -> Iterator[Machine]:
    """An isolated machine, on which the fixed ports are free."""
    with network() as net:
        home = net.folder / "home"
        home.mkdir()
        (home / "config.toml").write_text(FLOWER_CONFIG)
        net.environment |= {"FLWR_HOME": str(home), "FLWR_DISABLE_UPDATE_CHECK": "1"}
        net.environment["PATH"] = f"{BIN}:{net.environment['PATH']}"
        yield net.machine("all")


def _superlink(machine: Machine, *options: str) -> None:
    command = [
        sys.executable,
        "-c",
        WITH_LONG_HEARTBEAT,
        BIN / "flower-superlink",
        "--insecure",
        "--host",
        "127.0.0.1",
        "--port",
        "39091",
        *options,
    ]
    machine.start(*command, "--disable-runtime-dependency-installation", stdout=subprocess.DEVNULL)
    answers = f"until (echo > /dev/tcp/{ADDRESS.replace(':', '/')}) 2> /dev/null; do sleep 0.2; done"
    machine.start("timeout", 500, "bash", "-c", answers).communicate()


def _supernode(machine: Machine, part: int, port: int) -> subprocess.Popen[str]:
    where = ["--superlink", ADDRESS, "--port", 9100 + port]
    config = f"partition-id={part} num-partitions=2"
    command = [
        sys.executable,
        "-c",
        WITH_LONG_HEARTBEAT,
        BIN / "flower-supernode",
        "--insecure",
        *where,
        "--node-config",
        config,
    ]
    return machine.start(*command, stdout=subprocess.DEVNULL)


def _run(machine: Machine, name: str, scenario: dict[str, Any], folder: Path) -> subprocess.Popen[str]:
    (folder / "s.yaml").write_text(json.dumps(scenario))
    config = f'scenario="{folder / "s.yaml"}" out="{folder / "run"}"'
    return machine.start(BIN / "flwr", "run", ROOT, name, "--stream", "--run-config", config)


def _summary(run: subprocess.Popen[str], folder: Path, net: Network) -> Any:
    output, _ = run.communicate()
    summary = folder / "run" / "summary.json"
    assert summary.exists(), output + (net.folder / "log").read_text()
    return json.loads(summary.read_text())


def test_flwr_run_in_flowers_simulation_gives_the_serial_results(machine: Machine, tmp_path: Path) -> None:
    serial = fedsim.run(SCENARIO, engine__kind="serial", out=tmp_path / "serial").summary
    (Path(machine.net.environment["FLWR_HOME"]) / "config.toml").unlink()  # Flower writes its own, with two SuperNodes
    _superlink(machine, "--simulation")
    summary = _summary(_run(machine, "local", SCENARIO, tmp_path), tmp_path, machine.net)
    assert summary["engine"].pop("hardware")
    assert summary["engine"] == {**serial["engine"], "kind": "flower"}
    assert summary["params_sha256"] == serial["params_sha256"]


@pytest.mark.full
def test_killed_and_late_supernodes_do_not_change_the_result(machine: Machine, tmp_path: Path) -> None:
    serial = fedsim.run(SCENARIO, out=tmp_path / "serial").summary
    _superlink(machine)
    first = _supernode(machine, 0, 0)
    run = _run(machine, "there", SCENARIO, tmp_path)
    _supernode(machine, 1, 1)  # joins when the run is already waiting for it
    rounds = tmp_path / "run" / "rounds.csv"
    watch = f"until test -s {rounds} && test $(wc -l < {rounds}) -ge 2; do sleep 0.2; done"
    machine.start("timeout", 300, "bash", "-c", watch).communicate()  # round 1 is done
    first.kill()
    _supernode(machine, 0, 2)
    summary = _summary(run, tmp_path, machine.net)
    assert summary["status"] == "completed"
    assert summary["params_sha256"] == serial["params_sha256"]
