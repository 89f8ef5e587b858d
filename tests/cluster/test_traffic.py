"""What a run sends over the links between machines, and what it leaves in Ray."""

import json
import subprocess
import sys

import pandas as pd
import pytest

import fedsim
from benchmarks.round_cost.workloads import LARGE
from fedsim.core import CapacityError
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict
from tests.cluster.namespaces import PORT, network

pytestmark = [pytest.mark.cluster, pytest.mark.ray, pytest.mark.slow, pytest.mark.needs("g++")]
SMALL = {"name": "traffic", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "client": {"local_steps": 1}}


def count_link_bytes(machine):
    """Return the bytes that a machine has received and sent."""
    table = subprocess.check_output(["ip", "netns", "exec", machine.name, "cat", "/proc/net/dev"], text=True)
    counters = table.partition("eth0:")[2].split()
    return int(counters[0]) + int(counters[8])


def run_and_count(lab, scenario, out, engine, machine):
    """Return the model's hash, the run's `wire_bytes`, a link's counter around each round, and the heartbeat keys."""
    from ray.experimental import internal_kv

    counts = []

    def count(phase, round):
        if phase in ("choose", "save"):
            counts.append(count_link_bytes(machine))

    scenario = from_dict(scenario | {"engine": {"kind": "ray", "address": lab.address} | engine})
    with lab.connect() as session:
        before = set(internal_kv._internal_kv_list("fedsim"))
        run = execute_run(scenario, out=out, on_phase=count, ray=session)
        keys = set(internal_kv._internal_kv_list("fedsim")) - before
    return run.summary["params_sha256"], run.rounds.query("metric == 'wire_bytes'")["value"].sum(), counts, keys


def test_replies_larger_than_the_object_store_cross_the_link_once(lab, tmp_path):
    # Each node replies with 182 MB, and each machine's store has 100 MB.
    scenario = LARGE.scenario(LARGE.write(tmp_path / "data.npz"), 1, {"kind": "serial"})
    scenario["strategy"] = {"name": "fedvarp"}
    before = count_link_bytes(lab.head)
    bits, wire_bytes, _, keys = lab.call(run_and_count, lab, scenario, tmp_path / "ray", {"hosts": 1}, lab.head)
    assert 0.5 * wire_bytes < count_link_bytes(lab.head) - before < 2 * wire_bytes
    assert not keys
    assert bits == fedsim.run(scenario, out=tmp_path / "serial").summary["params_sha256"]


@pytest.mark.full
def test_large_workload_trains_through_stores_of_300_mb(tmp_path):
    scenario = LARGE.scenario(LARGE.write(tmp_path / "data.npz"), 2, {})
    with network() as net:
        net.environment["RAY_health_check_timeout_ms"] = "30000"
        head = net.head("--no-monitor", "--object-store-memory=300000000")
        net.worker("one", "--num-cpus=2", "--object-store-memory=300000000")
        engine = {"kind": "ray", "address": f"{head.address}:{PORT}", "hosts": 2}
        file = tmp_path / "large.yaml"
        file.write_text(json.dumps(scenario | {"strategy": {"name": "fedvarp"}, "engine": engine}))
        command = sys.executable, "-m", "fedsim", "run", file, "--out", tmp_path / "run"
        assert head.start(*command, stdout=subprocess.DEVNULL).wait() == 0, (net.folder / "log").read_text()
        wire_bytes = pd.read_csv(tmp_path / "run" / "rounds.csv")["wire_bytes"].sum()
        assert 0.5 * wire_bytes < count_link_bytes(head) < 2 * wire_bytes


@pytest.mark.full
def test_chunks_that_take_seconds_cross_the_link_once(lab, tmp_path):
    scenario = SMALL | {"model": {"name": "mlp", "hidden": [1400, 1400]}}
    engine = {"hosts": 1, "nodes": 1}
    control = ["tc", "-n", lab.net.bridge, "qdisc"]
    link = ["dev", lab.head.plug, "root"]
    subprocess.run([*control, "add", *link, "tbf", "rate", "10mbit", "burst", "128kb", "latency", "1s"], check=True)
    try:
        _, wire_bytes, counts, _ = lab.call(run_and_count, lab, scenario, tmp_path / "ray", engine, lab.head)
    finally:
        subprocess.run([*control, "del", *link], check=True)
    assert 0.5 * wire_bytes < counts[1] - counts[0] < 2 * wire_bytes


def fail_before_training(lab, scenario, out):
    rounds = []
    engine = {"kind": "ray", "address": lab.address, "hosts": 1}
    with pytest.raises(CapacityError) as caught:
        fedsim.run(scenario | {"engine": engine}, out=out, callbacks=lambda round, _: rounds.append(round))
    return str(caught.value), rounds


def test_object_store_without_room_for_replies_fails_before_training(lab, tmp_path):
    scenario = SMALL | {"model": {"name": "mlp", "hidden": [4600, 4600]}}
    text, rounds = lab.call(fail_before_training, lab, scenario, tmp_path / "ray")
    assert "--object-store-memory=300000000" in text
    assert not rounds


@pytest.mark.full
def test_gossip_sends_only_the_models_of_edges_between_machines(lab, tmp_path):
    # The even and the odd clients each form a path, and one edge joins them.
    topology = {"kind": "edges", "pairs": [[0, 1], *([i, i + 2] for i in range(30))]}
    scenario = SMALL | {
        "rounds": 3,
        "data": {"dataset": "digits", "clients": 32},
        "model": {"name": "mlp", "hidden": [470, 470]},
        "strategy": {"name": "gossip", "topology": topology},
        "evaluate": {"every": 3},
    }
    other = {"nodes": [1], "hosts": 1, "resources": {"two": 1}}
    engine = {"nodes": 2, "hosts": 1, "resources": {"one": 1}, "classes": [other]}
    _, _, counts, _ = lab.call(run_and_count, lab, scenario, tmp_path / "ray", engine, lab.net.machines["one"])
    model_bytes = 4 * 256_630
    assert 2 * model_bytes < counts[3] - counts[2] < 5 * model_bytes
