"""Runs respect the CPU, memory and temporary-folder limits of a container, a Slurm job or a cluster's machines."""

from __future__ import annotations

import json
import os
import socket
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

import fedsim
from fedsim.backends.ray import session
from fedsim.backends.ray.hosts import ClusterMachine
from fedsim.cli import main
from fedsim.core import CapacityError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run import memory_capacity
from fedsim.scenario import from_dict
from fedsim.study.inspection.resource_estimates import estimate_run_resources
from fedsim.system import process_resources

GB = 10**9
SLURM_V2 = (
    "0::/slurm/job_7/step_0/task_0",
    "/ {root} rw - cgroup2 cgroup2 rw",
    {
        "slurm/job_7/step_0/task_0/cpu.max": "max 100000",
        "slurm/job_7/step_0/task_0/memory.max": "max",
        "slurm/job_7/cpu.max": "400000 100000",
        "slurm/job_7/memory.max": 8 * GB,
        "slurm/job_7/memory.current": 5 * GB,
        "slurm/job_7/memory.stat": f"anon {2 * GB}\nactive_file {GB}\ninactive_file {2 * GB}",
        "slurm/memory.max": 100 * GB,
        "slurm/memory.current": 5 * GB,
    },
)
DOCKER_V2 = (
    "0::/",
    "/ {root} ro shared:9 - cgroup2 cgroup rw",
    {"cpu.max": "350000 100000", "memory.max": 8 * GB, "memory.current": 2 * GB},
)
DOCKER_V1 = (
    "5:cpu,cpuacct:/docker/ab\n4:memory:/docker/ab\n3:cpuset:/",
    "/docker/ab {root}/cpu ro - cgroup cgroup rw,cpu,cpuacct\n"
    "1 1 0:1 /docker/ab {root}/mem ro - cgroup cgroup rw,memory",
    {
        "cpu/cpu.cfs_quota_us": 400000,
        "cpu/cpu.cfs_period_us": 100000,
        "mem/memory.limit_in_bytes": 8 * GB,
        "mem/memory.usage_in_bytes": 3 * GB,
        "mem/memory.stat": f"inactive_file 0\ntotal_inactive_file {GB}",
    },
)
UNLIMITED_V1 = (
    *DOCKER_V1[:2],
    DOCKER_V1[2] | {"cpu/cpu.cfs_quota_us": -1, "mem/memory.limit_in_bytes": 9223372036854771712},
)


def mock_machine(layout: Any, folder: Path, patch: pytest.MonkeyPatch, affinity: int = 128) -> None:
    """Mock a machine with 128 cores and 512 GB of free memory, and the given cgroup files."""
    membership, mount, files = layout
    proc = {
        "self/cgroup": membership,
        "self/mountinfo": "1 1 0:1 / / rw - ext4 /dev/sda rw\n1 1 0:1 " + mount.format(root=folder / "cgroup"),
    }
    for top, contents in (("proc", proc), ("cgroup", files)):
        for name, text in contents.items():
            (folder / top / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / top / name).write_text(f"{text}\n")
    patch.setattr(process_resources, "PROC", folder / "proc")
    patch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=512 * GB))
    patch.setattr(os, "cpu_count", lambda: 128)
    patch.setattr(os, "sched_getaffinity", lambda _: set(range(affinity)), raising=False)


@pytest.mark.parametrize("layout", [SLURM_V2, DOCKER_V2, DOCKER_V1], ids=["slurm", "docker", "docker, cgroup v1"])
def test_cgroup_limits_apply_to_cores_memory_and_a_local_ray(
    layout: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mock_machine(layout, tmp_path, monkeypatch)
    assert (process_resources.count_usable_cores(), process_resources.read_free_ram()) == (4, 6 * GB)
    assert process_resources.read_free_shared_memory() <= 6 * GB
    resources = session.build_local_ray_resource_options(2)
    assert resources["num_cpus"] == 4
    assert resources["object_store_memory"] <= 2 * GB


def test_without_cgroup_limits_the_affinity_applies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mock_machine(UNLIMITED_V1, tmp_path, monkeypatch, affinity=3)
    assert (process_resources.count_usable_cores(), process_resources.read_free_ram()) == (3, 512 * GB)
    assert session.build_local_ray_resource_options(2) == {"num_cpus": 3}
    assert session.build_local_ray_resource_options(5) == {"num_cpus": 5}


def test_ray_uses_the_first_temporary_folder_that_fits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    too_long = tmp_path / ("x" * 40)
    too_long.mkdir()
    with tempfile.TemporaryDirectory(dir="/tmp") as one, tempfile.TemporaryDirectory(dir="/tmp") as other:
        for ray_tmpdir, tmpdir, expected in [
            (one, other, one),
            ("", other, other),
            (too_long, other, other),
            (f"{one}/missing", other, other),
            (too_long, too_long, "/tmp"),
        ]:
            monkeypatch.setenv("RAY_TMPDIR", str(ray_tmpdir))
            monkeypatch.setenv("TMPDIR", str(tmpdir))
            assert session.choose_ray_temp_folder() == expected


@pytest.mark.ray
@pytest.mark.full
def test_a_local_ray_starts_in_the_longest_folder_that_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    spare = session.SOCKET_PATH_BYTES - len(session.LONGEST_SOCKET) - len("/tmp/12345678")
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="x" * spare) as root:
        monkeypatch.setenv("RAY_TMPDIR", root)
        with session.open_ray_session("local", 1) as opened:
            assert opened.folder is not None
            assert opened.folder.parent == Path(root)
        assert list(Path(root).iterdir()) == []


SCENARIO: dict[str, Any] = {
    "name": "stored-updates",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[float(client)] * 5 for client in range(8)]},
    "model": {"name": "point", "init": [0.0] * 5},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "full"},
    "strategy": {"name": "fedvarp"},
}
"""Eight clients with 20 bytes of stored update each."""


@pytest.mark.parametrize("kind", ["ray", "auto"])
def test_a_cluster_run_is_not_rejected_for_the_ram_of_the_driver(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(memory_capacity, "read_free_ram", lambda: 100)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # reserves the port without listening
        on_cluster = SCENARIO | {"engine": {"kind": kind, "address": f"127.0.0.1:{closed.getsockname()[1]}"}}
        Path("s.yaml").write_text(json.dumps(on_cluster))
        assert main(["run", "s.yaml", "-q"]) == 5  # the run gets as far as the missing cluster
    assert main(["run", "s.yaml", "-q", "--set", "engine={kind: ray}"]) == 4
    assert (
        estimate_run_resources(from_dict(on_cluster), probe_rounds=0).get_required_bytes(memory_capacity.CLUSTER_RAM)
        == 160
    )


def test_each_machine_is_checked_for_its_own_share(tmp_path: Path) -> None:
    experiment = build_experiment(from_dict(SCENARIO | {"engine": {"kind": "ray", "nodes": 4, "address": "auto"}}))
    need = memory_capacity.check_local_memory_capacity(experiment, tmp_path)
    assert need is not None
    memory_capacity.check_cluster_ram_capacity(
        experiment, need, [ClusterMachine("one", 100, [0, 1]), ClusterMachine("two", 100, [2, 3])]
    )
    with pytest.raises(CapacityError, match=r"machine two \(6 clients") as error:
        memory_capacity.check_cluster_ram_capacity(
            experiment, need, [ClusterMachine("one", 100, [0]), ClusterMachine("two", 100, [1, 2, 3])]
        )
    assert error.value.exit_code == 4


@pytest.mark.ray
def test_a_run_whose_share_does_not_fit_on_a_machine_stops_before_training(
    cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.clients.store.count_row_bytes", lambda *_: 10**15)
    with pytest.raises(CapacityError, match=r"on machine .* \(8 clients"):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine={"kind": "ray", "hosts": 1, "address": cluster})
    assert not (tmp_path / "run" / "rounds.csv").exists()
