"""A folder that is not shared and a wrong token stop a run before round 1, with their cause."""

import json
import os
import platform
import subprocess
import sys

import pytest

from tests.cluster.namespaces import PORT, network

pytestmark = [pytest.mark.cluster, pytest.mark.ray, pytest.mark.slow, pytest.mark.needs("g++")]
SCENARIO = {
    "name": "early",
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 8},
    "model": {"name": "linear"},
    "strategy": {"name": "fedvarp"},
}
SAVES = {"checkpoint": {"every": 5}}


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


def write_scenario(folder, address, sections):
    engine = {"kind": "ray", "address": address, "hosts": 1}
    (folder / "s.yaml").write_text(json.dumps(SCENARIO | {"engine": engine} | sections))
    return folder / "s.yaml"


def run_in_private_folder(lab, tmp_path, sections):
    out = lab.private / tmp_path.name
    return lab.fedsim("run", write_scenario(tmp_path, lab.address, sections), "--out", out), out


@pytest.mark.parametrize(
    ("sections", "key"),
    [
        (SAVES, "checkpoint.path"),
        full({"memory": {"tier": "disk"}}, "memory.tier"),
        full(SAVES | {"strategy": {"name": "gossip"}}, "checkpoint.path"),
    ],
)
def test_a_folder_that_is_not_shared_is_rejected_before_round_1(lab, tmp_path, sections, key):
    done, out = run_in_private_folder(lab, tmp_path, sections)
    assert done.returncode == 2, done.stderr
    message = done.stderr.splitlines()[-1]
    assert message.startswith(f"{key}: {out}")
    assert platform.node() in message
    assert json.loads((out / "summary.json").read_text())["rounds"] == 0
    assert not [*out.glob(".access*")]


@pytest.mark.full
@pytest.mark.parametrize(("sections", "warns"), [({}, True), (SAVES | {"strategy": {"name": "fedavg"}}, False)])
def test_hosts_that_save_nothing_need_no_shared_folder(lab, tmp_path, sections, warns):
    done, _ = run_in_private_folder(lab, tmp_path, sections)
    assert done.returncode == 0, done.stderr
    assert ("checkpoint.path" in done.stdout + done.stderr) == warns


@pytest.mark.full
def test_a_shared_checkpoint_path_is_enough(lab, tmp_path):
    done, _ = run_in_private_folder(lab, tmp_path, {"checkpoint": {"every": 5, "path": str(tmp_path / "saved")}})
    assert done.returncode == 0, done.stderr
    assert [*tmp_path.glob("saved/*/round-00000005/node-0.rows.npy")]


@pytest.fixture(scope="module")
def head_with_token():
    with network() as net:
        net.environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(16).hex()}
        yield net.head("--no-monitor")


@pytest.mark.parametrize(
    ("change", "cause"),
    [("RAY_AUTH_TOKEN=outdated", "rejects"), full("-uRAY_AUTH_TOKEN", "none"), full("-uRAY_AUTH_MODE", "needs")],
)
def test_a_wrong_ray_token_is_named(head_with_token, tmp_path, change, cause):
    scenario = write_scenario(tmp_path, f"{head_with_token.address}:{PORT}", {})
    # Ray would try 20 times.
    command = "env", change, "RAY_NUM_REDIS_GET_RETRIES=1", sys.executable, "-m", "fedsim", "run", scenario
    process = head_with_token.start(*command, cwd=tmp_path, stderr=subprocess.PIPE)
    errors = process.communicate()[1]
    assert process.returncode == 5, errors
    assert all(word in errors.splitlines()[-1] for word in (cause, "RAY_AUTH_TOKEN"))
    assert "outdated" not in errors


@pytest.mark.full
def test_a_host_without_nodes_needs_the_folder_too(lab, tmp_path):
    lab.join(lab.add_spare(), resources={"one": 100}, setup=f"mount -t tmpfs none {tmp_path}")
    engine = {"kind": "ray", "address": lab.address, "hosts": 3, "nodes": 1, "resources": {"one": 1}}
    done = lab.fedsim(
        "run", write_scenario(tmp_path, lab.address, SAVES | {"engine": engine}), "--out", tmp_path / "run"
    )
    assert done.returncode == 2, done.stderr
    assert done.stderr.splitlines()[-1].startswith("checkpoint.path")
