"""Runs of convolutional networks are bitwise identical on all engines, and a stored run keeps its kernel."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.study.inspection.verify import verify

NETS = Path(__file__).parents[1] / "clients" / "conv_nets.py"
GOSSIP = {"name": "gossip", "topology": {"kind": "ring"}}
CASES = {
    # Mime also computes full-batch gradients, and personal evaluation has a trainer of its own.
    "chain": {
        "model": {"name": "lenet"},
        "strategy": {"name": "fedstale", "correction": {"name": "mime-lite"}},
        "evaluate": {"every": 2, "clients": "all", "personal_epochs": 1},
    },
    "dropout": {"model": {"name": f"{NETS}:Dropping"}},
    "residual": {"model": {"name": f"{NETS}:Residual", "width": 256}},
    "batchnorm": {"model": {"name": f"{NETS}:Normalized", "buffers": "local"}},
    "gossip": {"model": {"name": "lenet"}, "strategy": GOSSIP},
}
FURTHER = [pytest.param(case, marks=pytest.mark.full) for case in CASES if case != "chain"]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    stream, path = np.random.default_rng(0), tmp_path_factory.mktemp("images") / "data.npz"
    x, y = stream.random((130, 2, 16, 16), np.float32), stream.integers(0, 3, 130)
    np.savez(path, x=x[:60], y=y[:60], x_test=x[60:], y_test=y[60:])
    return {
        "name": "convolutions",
        "rounds": 4,
        "data": {"dataset": "npz", "path": str(path), "clients": 5},
        "client": {"kernel": "torch", "batch_size": 5, "lr": 0.05},
        "participation": {"kind": "bernoulli", "probabilities": 0.7},
        "strategy": {"name": "fedavg"},
        "evaluate": {"every": 2},
        "checkpoint": {"every": 2},
        "engine": {"kind": "serial"},
    }


def read_result(run):
    return run.summary["params_sha256"], run.summary["final"]


def read_kernel(run):
    return json.loads((run.folder / ".run.json").read_text())["cpu_kernel"]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["chain", *FURTHER])
def test_two_hosts_equal_serial(case, base, two_hosts, tmp_path):
    serial = fedsim.run(base | CASES[case], out=tmp_path / "serial")
    hosted = fedsim.run(base | CASES[case] | {"engine": two_hosts}, out=tmp_path / "hosted")
    assert read_result(hosted) == read_result(serial)
    assert read_kernel(serial) == read_kernel(hosted) == "tuned_sequential"
    assert hosted.summary["engine"]["training"].startswith("tuned_sequential")


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_study_runs_equal_single_runs(base, tmp_path):
    scenario = base | {"model": {"name": "lenet"}, "rounds": 2}
    fedsim.compare(scenario, ["fedavg", "mifa"], seeds=1, out=tmp_path / "study", parallel=1)
    summaries = [json.loads(path.read_text()) for path in (tmp_path / "study").rglob("summary.json")]
    assert len(summaries) == 2
    for number, summary in enumerate(summaries):
        changes = {"seed": summary["seed"], "strategy": {"name": summary["strategy"]}}
        alone = fedsim.run(scenario | changes, out=tmp_path / str(number))
        assert read_result(alone) == (summary["params_sha256"], summary["final"])


@pytest.mark.slow
@pytest.mark.parametrize("case", ["chain", *FURTHER])
def test_a_resumed_run_keeps_its_kernel(case, base, tmp_path):
    whole = fedsim.run(base | CASES[case], out=tmp_path / "whole")
    half = fedsim.run(base | CASES[case], out=tmp_path / "half", rounds=2)
    resumed = fedsim.resume(half.folder, rounds=4)
    assert read_result(resumed) == read_result(whole)
    assert read_kernel(resumed) == whole.summary["engine"]["training"].partition(",")[0]
    assert not verify(half.folder).differences
