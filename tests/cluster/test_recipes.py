"""Run the Slurm and `ray job submit` recipes of the cluster guide, each in a network namespace of its own."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.run_folder.formats.summary import read_summary
from tests.cluster.namespaces import BIN, Machine, network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.full,
    pytest.mark.needs("slurm"),
]
ROOT = Path(__file__).parents[2]
SCENARIO: dict[str, Any] = {
    "name": "recipe",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [9.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "fedstale"},
}
SLURM_CONF = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
MpiDefault=none
MessageTimeout=100
NodeName=n[1-2] NodeHostname={host} NodeAddr=127.0.0.1 Port=[7001-7002] CPUs=1 RealMemory=16000
PartitionName=all Nodes=ALL Default=YES State=UP
"""


def recipe(containing: str) -> str:
    """Return the shell block of the guide that contains a text."""
    blocks = re.findall(r"^```sh\n(.*?)^```", (ROOT / "docs/how-to/clusters.md").read_text(), re.MULTILINE | re.DOTALL)
    (block,) = (block for block in blocks if containing in block)
    return str(block)


def shell(machine: Machine, command: str, folder: Path) -> None:
    process = machine.start("bash", "-c", command, cwd=folder, stderr=subprocess.STDOUT)
    output, _ = process.communicate()
    logs = [machine.net.folder / "log", *folder.glob("slurm-*.out")]
    assert process.returncode == 0, "\n".join([output, *(log.read_text()[-3000:] for log in logs)])


def serial_result(folder: Path, **options: Any) -> str:
    return str(fedsim.run(SCENARIO, out=folder, engine={"kind": "serial"}, **options).summary["params_sha256"])


@pytest.fixture
def slurm() -> Iterator[Machine]:
    """A Slurm cluster with two nodes of one CPU each."""
    with network() as net:
        machine, folder = net.machine("slurm"), net.folder
        (folder / "slurm.conf").write_text(SLURM_CONF.format(host=socket.gethostname().split(".")[0], folder=folder))
        # No cgroup plugin is used, but slurmd would fail to detect the version: the namespace has no cgroup mounts.
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        for name in ("state", "spool-n1", "spool-n2"):
            (folder / name).mkdir()
        (folder / "munge.key").write_bytes(os.urandom(128))
        net.environment |= {"SLURM_CONF": str(folder / "slurm.conf"), "PATH": f"{BIN}:{os.environ['PATH']}:/usr/sbin"}
        net.environment |= {"RAY_raylet_start_wait_time_s": "120", "RAY_health_check_failure_threshold": "30"}
        files = (f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed"))
        machine.start("munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        while not (folder / "munge.socket").exists():
            time.sleep(0.1)
        machine.start("slurmctld", "-D")
        for node in ("n1", "n2"):
            machine.start("slurmd", "-D", "-N", node)
        shell(machine, "timeout 120 sh -c 'until sinfo -h -t idle -o %D | grep -qx 2; do sleep 1; done'", folder)
        yield machine


def test_the_job_array_runs_each_seed_and_can_be_submitted_again(slurm: Machine, tmp_path: Path) -> None:
    (tmp_path / "scenario.yaml").write_text(json.dumps(SCENARIO))
    (tmp_path / "job.sh").write_text(recipe("--array"))
    shell(slurm, "sbatch --wait --cpus-per-task=1 --array=1-2 job.sh", tmp_path)
    first = [read_summary(tmp_path / "runs" / f"seed-{seed}") for seed in (1, 2)]
    shell(slurm, "sbatch --wait --cpus-per-task=1 --array=1 job.sh", tmp_path)
    assert read_summary(tmp_path / "runs" / "seed-1") == first[0]
    assert [run["params_sha256"] for run in first] == [serial_result(tmp_path / f"s{n}", seed=n) for n in (1, 2)]


@pytest.mark.ray
@pytest.mark.needs("openssl")
def test_ray_under_slurm_trains_on_every_node(slurm: Machine, tmp_path: Path) -> None:
    (tmp_path / "scenario.yaml").write_text(json.dumps(SCENARIO))
    (tmp_path / "job.sh").write_text(recipe("srun"))
    shell(slurm, "sbatch --wait --nodes=2 --cpus-per-task=1 job.sh", tmp_path)
    summary = read_summary(tmp_path / "runs" / "job-1")
    assert summary["engine"]["machines"] == 2
    assert summary["params_sha256"] == serial_result(tmp_path / "serial")


@pytest.mark.ray
def test_a_submitted_job_runs_on_its_cluster_or_on_a_private_session(tmp_path: Path) -> None:
    # The job server's packages go into a folder of their own, because they slow down every other `ray start`.
    prefix, project = tmp_path / "packages", tmp_path / "project"
    install = ["install", "-q", "--prefix", str(prefix), "-c", str(ROOT / "deploy/constraints.txt"), "ray[default]"]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    project.mkdir()
    (project / "rule.py").write_text("from fedsim.strategies.fedstale import FedStale\nclass Mine(FedStale): pass\n")
    (project / "scenario.yaml").write_text(json.dumps(SCENARIO | {"strategy": {"name": "./rule.py:Mine"}}))
    submit = recipe("ray job submit").replace("/shared", str(tmp_path))
    private = "--set engine.kind=ray --set engine.hosts=1"
    with network() as net:
        packages = sysconfig.get_path("purelib", vars={"base": str(prefix)})
        net.environment["PYTHONPATH"] += f"{os.pathsep}{packages}"
        net.environment["PATH"] = f"{BIN}:{os.environ['PATH']}"
        # The dashboard starts a process per module, which takes long on a busy computer.
        net.environment |= {"RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": "300"}
        net.environment |= {"RAY_DASHBOARD_STARTUP_TIMEOUT_S": "300", "RAY_health_check_failure_threshold": "30"}
        head = net.machine("head")
        # Without `--block`, which would stop the head if Ray's unused client server timed out during a slow start.
        options = f"--num-cpus=2 --object-store-memory=100000000 --node-ip-address={head.address}"
        shell(head, f"ray start --head --include-log-monitor=false {options} >> {net.folder}/log 2>&1", project)
        on_private = re.sub(r"--set .*=auto", private, submit).replace("first", "second")
        shell(head, f"({submit}) & ({on_private}) && wait $!", project)
    first, second = (read_summary(tmp_path / "runs" / name) for name in ("first", "second"))
    assert (first["engine"]["kind"], len(first["engine"]["hosts"])) == ("ray", 2)
    assert first["params_sha256"] == second["params_sha256"] == serial_result(tmp_path / "serial")
