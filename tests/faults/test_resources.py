"""In a long run, the memory of the driver, the hosts and Ray's object store does not grow."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import ray as rays

from fedsim.api import read
from fedsim.backends.ray.hosts import RayActorPool
from fedsim.backends.ray.session import open_ray_session
from fedsim.engine.run.run import execute_run
from tests.faults.helpers import build_scenario

pytestmark = [
    pytest.mark.faults,
    pytest.mark.ray,
    pytest.mark.full,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


LEEWAY_KB = 300
"""The allowed growth per ten rounds. Leaking one model (150 kB) in every round would give 1,500."""


def resident_kb(process: int | str) -> int:
    """Return what a process holds in memory of its own, in kB."""
    lines = Path(f"/proc/{process}/status").read_text().splitlines()
    return int(next(line.split()[1] for line in lines if line.startswith("RssAnon")))


def slope(values: list[int]) -> float:
    """Return the Theil-Sen slope: the median over all pairs."""
    y = np.array(values, float)
    first, second = np.triu_indices(len(y), 1)
    return float(np.median((y[second] - y[first]) / (second - first)))


@pytest.mark.parametrize("strategy", ["fedstale", "gossip"])
def test_memory_does_not_grow_with_rounds(strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    places: dict[int, int] = {}
    ready = RayActorPool._wait_for_host_startup

    def noted(hosts: RayActorPool, host: int) -> str:
        training = ready(hosts, host)
        places[host] = hosts._pid_and_node_id[host][0]
        return training

    monkeypatch.setattr(RayActorPool, "_wait_for_host_startup", noted)
    samples: dict[str, list[int]] = {"driver": [], "host-0": [], "host-1": [], "store": []}

    def at(point: str, round: int) -> None:
        if point == "choose" and round > 200 and round % 10 == 0:
            samples["driver"].append(resident_kb("self"))
            for host, process in places.items():
                samples[f"host-{host}"].append(resident_kb(process))
            free = rays.available_resources()["object_store_memory"]
            samples["store"].append(int(rays.cluster_resources()["object_store_memory"] - free) // 1024)

    scenario = build_scenario(
        strategy,
        rounds=500,
        model={"name": "mlp", "hidden": [512]},  # too large to travel inside a call
        client={"local_steps": 1, "batch_size": 4},
        checkpoint={"every": 50},
        engine={"kind": "ray", "hosts": 2},
    )
    with open_ray_session("local", 2) as ray:
        run = execute_run(read(scenario, {}), out=tmp_path / "run", ray=ray, on_phase=at)
    assert run.summary["rounds"] == 500
    for name, values in samples.items():
        assert len(values) == 30
        assert slope(values) < LEEWAY_KB, (name, values)
