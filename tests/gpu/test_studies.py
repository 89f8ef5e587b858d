"""Studies on a GPU: one worker runs all runs."""

import json
from pathlib import Path

import pytest

import fedsim
from fedsim.scenario import from_dict
from fedsim.study.execution import workers
from fedsim.study.execution.run_execution import PlannedRun
from tests.gpu.scenarios import run, scenario

STRATEGIES = ["fedavg", "fedstale", "scaffold"]
UNEVEN = {"local_steps": None, "local_epochs": 1, "batch_size": 64}


def compare(out, engine, client=UNEVEN):
    """Compare the strategies on two seeds, and return the summaries of the runs."""
    source = scenario(client, engine={"nodes": 2, "device": "cuda"} | engine)
    fedsim.compare(source, STRATEGIES, 2, out=out)
    paths = sorted(Path(out).glob("*/summary.json"))
    assert len(paths) == 6
    return [json.loads(path.read_text()) | {"folder": path.parent} for path in paths]


def test_the_runs_of_a_study_share_one_host_and_equal_single_runs():
    summaries = compare("study", {"kind": "ray"})
    assert {(one["engine"]["kind"], one["engine"]["device"]) for one in summaries} == {("serial", "cuda")}
    alone = run(scenario(UNEVEN, strategy={"name": "scaffold"}), seed=1)
    assert alone["params_sha256"] in [one["params_sha256"] for one in summaries]


@pytest.mark.parametrize("kind", ["auto", "processes", "ray"])
def test_a_study_with_device_auto_is_planned_like_one_with_cuda(kind):
    planned = [
        PlannedRun.from_scenario("a", from_dict(scenario(seed=seed, engine={"kind": kind, "device": "auto"})))
        for seed in (1, 2)
    ]
    assert [one.scenario.engine.kind for one in planned] == ["serial"] * 2


@pytest.mark.full
def test_each_gpu_gets_one_worker(monkeypatch):
    started = []

    def start(worker):
        started.append(worker._gpu)
        worker._gpu = None  # The machine may have only one GPU.
        original(worker)

    original = workers._StudyWorker._start_process
    monkeypatch.setattr(workers._StudyWorker, "_start_process", start)
    monkeypatch.setattr("fedsim.clients.gpu.list_visible_gpus", lambda: ["3", "5"])
    assert {one["status"] for one in compare("study", {"kind": "auto"})} == {"completed"}
    assert started == ["3", "5"]
