"""A run on several machines equals the serial run, also when a machine is disconnected."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fedsim
from tests.cluster.namespaces import Network, lines, network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.ray,
    pytest.mark.slow,
    pytest.mark.faults,
]
DRIVER = Path(__file__).with_name("driver.py")
SCENARIO: dict[str, Any] = {
    "name": "machines",
    "seed": 3,
    "rounds": 8,
    "data": {"dataset": "digits", "clients": 13, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_epochs": 1, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "checkpoint": {"every": 2},
}
HOLD = 5


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as opened:
        yield opened


def _drive(net: Network, scenario: dict[str, Any], folder: Path, hosts: Any, machines: int, hold: int = 0) -> Any:
    head = net.machines["head"]
    address = f"{head.address}:6379"
    engine = {"kind": "ray", "hosts": hosts, "address": address}
    (folder / "s.json").write_text(json.dumps(scenario | {"engine": engine}))
    return head.start(sys.executable, DRIVER, folder / "s.json", folder / "run", address, machines, hold)


def _summary(driver: Any, net: Network) -> Any:
    summaries = [" ".join(words[1:]) for words in lines(driver) if words[:1] == ["done"]]
    assert summaries, (net.folder / "log").read_text()
    return json.loads(summaries[0])


@pytest.mark.full
@pytest.mark.parametrize(("name", "hosts"), [("fedavg", "auto"), ("fedstale", 2)])
def test_lost_and_late_machines_do_not_change_the_result(name: str, hosts: Any, net: Network, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": {"name": name}}
    net.head()
    net.worker("one")
    lost = net.worker("two")
    driver = _drive(net, scenario, tmp_path, hosts, machines=3, hold=HOLD)
    serial = fedsim.run(scenario, out=tmp_path / "serial").summary
    assert next(lines(driver), None) == ["held"], (net.folder / "log").read_text()
    lost.cut()
    driver.stdin.write("\n")
    driver.stdin.flush()
    net.worker("three")  # A fixed number of hosts waits for this machine.
    lost.kill()
    summary = _summary(driver, net)
    assert summary["status"] == "completed"
    assert summary["params_sha256"] == serial["params_sha256"]
    assert summary["final"] == serial["final"]
    assert len(summary["engine"]["hosts"]) == summary["engine"]["machines"] == 2
