"""Runs and studies on a Ray head without workers, with Ray's own autoscaler and its local fake machines.

Each cluster lives in a network namespace of its own. `ray.cluster_utils.AutoscalingCluster` is not used, because it
calls `ray stop`, which would end every Ray session on the machine.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.run_folder.formats.summary import read_summary
from tests.cluster.namespaces import BIN, PORT, Machine, network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.ray,
    pytest.mark.slow,
]
ADDRESS = f"10.77.0.11:{PORT}"
SCENARIO: dict[str, Any] = {
    "name": "growing",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [9.0], [-1.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "fedstale"},
}
ENGINE = {"kind": "ray", "nodes": 4, "hosts": "auto", "address": ADDRESS}
WAIT_FOR = """
import sys, time
from ray._raylet import GcsClient
from ray.core.generated.autoscaler_pb2 import GetClusterResourceStateReply, NodeStatus
client, deadline = GcsClient(sys.argv[1]), time.monotonic() + 240
while time.monotonic() < deadline:
    state = GetClusterResourceStateReply.FromString(client.get_cluster_resource_state()).cluster_resource_state
    workers = sum(node.status != NodeStatus.DEAD for node in state.node_states) - 1
    demand = len([*state.pending_resource_requests, *state.pending_gang_resource_requests,
                  *state.cluster_resource_constraints])
    if eval(sys.argv[2]):
        sys.exit(0)
    time.sleep(0.2)
sys.exit(1)
"""
FIND_GPUS = """
import sys
from fedsim.backends.ray import cluster, session
with session.open_ray_session(sys.argv[1], 1):
    print([cluster.find_gpus(resources, 240, lambda *_, **__: None) for resources in ({"absent": 1}, {})])
"""
OPEN_STUDY = """
import sys
from fedsim.scenario import RayEngine
from fedsim.study.execution.cluster.pool import open_pool
with open_pool(RayEngine(address=sys.argv[1], device="auto"), print) as pool:
    print(pool.device, pool.wait_for_capacity(1))
"""


def logs(head: Machine) -> str:
    """Return the ends of the logs of Ray's commands and of the autoscaler, for a failure message."""
    files = [head.net.folder / "log", *head.net.folder.glob("t/session_2*/logs/monitor.*")]
    return "\n".join(file.read_text()[-3000:] for file in files)


def wait_for(head: Machine, condition: str) -> None:
    """Wait until a condition on the number of `workers` and the pending `demand` holds."""
    waiting = head.start(sys.executable, "-c", WAIT_FOR, ADDRESS, condition)
    waiting.communicate()
    assert waiting.returncode == 0, logs(head)


@contextmanager
def autoscaling_head(version: int, max_workers: int, gpus: int = 0) -> Iterator[Machine]:
    """Start a head without CPUs, whose autoscaler may add `max_workers` machines with one CPU each."""
    from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID

    # The provider is loaded as "external", because its own type needs a defaults file that Ray's wheel lacks.
    provider: dict[str, Any] = {"type": "external", "module": "tests.cluster.fake_machines.Provider"}
    provider |= {"gcs_address": ADDRESS, "head_node_id": FAKE_HEAD_NODE_ID}
    provider |= dict.fromkeys(("use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check"), True)
    resources = {"CPU": 1, "object_store_memory": 10**8} | ({"GPU": gpus} if gpus else {})
    worker = {"resources": resources, "min_workers": 0, "max_workers": max_workers}
    config = {
        "cluster_name": "test",
        "max_workers": max_workers,
        "idle_timeout_minutes": 0.5,
        "upscaling_speed": 1.0,
        "file_mounts_sync_continuously": False,
        "provider": provider | {"launch_multiple": version == 2},
        "head_node_type": "ray.head.default",
        "available_node_types": {
            "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
            "worker": worker | {"node_config": {}},
        },
        **{key: {} for key in ("auth", "docker", "file_mounts")},
        **{f"{key}_commands": [] for key in ("initialization", "setup", "head_setup", "worker_setup")},
        **{key: [] for key in ("head_start_ray_commands", "worker_start_ray_commands", "cluster_synced_files")},
    }
    with network() as net:
        (net.folder / "autoscaler.json").write_text(json.dumps(config))
        net.environment |= {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "2"}
        net.environment["PYTHONPATH"] += f"{os.pathsep}{Path(__file__).parents[2]}"
        net.environment |= {"RAY_health_check_failure_threshold": "30"}  # a slow machine is not a lost one
        net.environment |= {"RAY_enable_autoscaler_v2": str(version - 1), "RAY_CLOUD_INSTANCE_ID": FAKE_HEAD_NODE_ID}
        net.environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # the fake machines use the loopback address
        head = net.head(f"--autoscaling-config={net.folder / 'autoscaler.json'}")
        wait_for(head, "workers == 0")
        yield head


def start(head: Machine, command: str, scenario: dict[str, Any], out: Path) -> subprocess.Popen[str]:
    file = out.with_suffix(".json")
    file.write_text(json.dumps(scenario))
    return head.start(BIN / "fedsim", command, file, "--out", out, stderr=subprocess.STDOUT)


@pytest.mark.full
@pytest.mark.parametrize("version", [2, 1])
def test_autoscaled_run_matches_the_serial_engine(version: int, tmp_path: Path) -> None:
    with autoscaling_head(version, max_workers=2) as head:
        driver = start(head, "run", SCENARIO | {"engine": ENGINE}, tmp_path / "cluster")
        output, _ = driver.communicate()
        assert driver.returncode == 0, output + logs(head)
    summary = read_summary(tmp_path / "cluster")
    serial = fedsim.run(SCENARIO, out=tmp_path / "serial", engine={"kind": "serial", "nodes": 4})
    assert summary["params_sha256"] == serial.summary["params_sha256"]
    assert (len(summary["engine"]["hosts"]), summary["engine"]["machines"]) == (2, 2)
    assert summary["timing"]["startup_s"] < 300, "the run waited for its time limit"


@pytest.mark.full
@pytest.mark.parametrize(
    ("code", "found"), [(FIND_GPUS, "[False, True]"), (OPEN_STUDY, "cuda 1")], ids=["run", "study"]
)
def test_device_auto_finds_gpu_workers_that_are_scaled_to_zero(code: str, found: str) -> None:
    with autoscaling_head(2, max_workers=1, gpus=1) as head:
        output, _ = head.start(sys.executable, "-c", code, ADDRESS).communicate()
        assert output.splitlines()[-1:] == [found], logs(head)


@pytest.mark.full
def test_autoscaled_study_matches_the_serial_engine(tmp_path: Path) -> None:
    study = SCENARIO | {"sweep": {"seed": [1, 2, 3], "client.lr": [0.1, 0.05]}}
    with autoscaling_head(2, max_workers=2) as head:
        driver = start(head, "sweep", study | {"engine": ENGINE}, tmp_path / "cluster")
        wait_for(head, "workers == 2")
        output, _ = driver.communicate()
        assert driver.returncode == 0, output + logs(head)
        wait_for(head, "workers == 0 and demand == 0")
    fedsim.sweep(study | {"engine": {"kind": "serial", "nodes": 4}}, out=tmp_path / "serial", parallel=1)
    cluster, serial = (
        {path.parent.name: read_summary(path.parent)["params_sha256"] for path in folder.glob("*/summary.json")}
        for folder in (tmp_path / "cluster", tmp_path / "serial")
    )
    assert len(cluster) == 6
    assert cluster == serial


@pytest.mark.full
@pytest.mark.faults
@pytest.mark.parametrize("command", ["run", "sweep"])
def test_killed_driver_withdraws_its_resource_request(command: str, tmp_path: Path) -> None:
    scenario = SCENARIO | {"engine": ENGINE} | ({"sweep": {"seed": [1, 2]}} if command == "sweep" else {})
    with autoscaling_head(2, max_workers=0) as head:
        driver = start(head, command, scenario, tmp_path / "cluster")
        wait_for(head, "demand > 0")
        driver.kill()
        wait_for(head, "demand == 0")
