"""Bitwise identical results: with synchronous rounds, across engines, and across checkpoints."""

from __future__ import annotations

import os
import signal

import numpy as np
import pytest

import fedsim
from fedsim.api import read
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.native.kernel import NativeKernel
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.run import execute_run
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

DIGITS = {
    "name": "buffered",
    "seed": 3,
    "rounds": 12,
    "data": {"dataset": "digits", "clients": 23, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_epochs": 1, "batch_size": 16, "lr": 0.1, "lane": 3},
    "evaluate": {"every": 100},
    "engine": {"kind": "serial"},
}
# The speeds differ so much that fast clients are often in one buffer twice.
ASYNCHRONOUS = DIGITS | {
    "devices": {"steps_per_s": {"law": "lognormal", "median": 10, "sigma": 1.5}, "jitter": 0.2},
    "participation": {"kind": "bernoulli", "probabilities": 0.8},
    "server": {"kind": "buffered", "buffer": 4, "concurrency": 16, "max_staleness": 7},
    "faults": {"crash": 0.1, "nan": 0.1},
    "on_client_error": "drop",
    "strategy": {"name": "ca2fl"},
}
CASES = {
    "ca2fl": {"uplink": {"codec": "randk", "k": 0.5, "feedback": "ef14"}, "memory": {"dtype": "int8"}},
    "scaffold": {"strategy": {"name": "fedasync", "correction": {"name": "scaffold"}}},
    "fedstale_async": {"strategy": {"name": "fedstale_async", "memory_staleness": "hinge"}},
    "ace": {"strategy": {"name": "ace"}, "server": {"kind": "buffered", "concurrency": 16}},
    "native": {"client": {"local_steps": 2}},
    "sequential": {"strategy": {"name": "fedbuff"}, "client": {"local_steps": 2, "lane": 1, "carry_batches": True}},
    "decay": {"strategy": {"name": "fedvarp"}, "client": {"local_steps": 2, "lr_decay": 0.9}},
    "fedprox": {"strategy": {"name": "fedprox", "server_optimizer": {"kind": "adam"}, "server_lr": 0.01}},
}
# Only a buffered server trains the clients that will crash. Lanes of several clients would then differ, and so may
# their rounding.
CRASHES = {"faults": {"crash": 0.2, "nan": 0.2}, "on_client_error": "drop", "client": DIGITS["client"] | {"lane": 1}}


def read_results(run):
    rows = run.rounds.query("metric in ('train_loss', 'virtual_s', 'staleness_mean', 'bytes_up', 'model_versions')")
    values = rows.sort_values(["round", "metric"])["value"].tolist()
    return run.summary["params_sha256"], run.summary["schedule_hash"], values


@pytest.mark.parametrize(
    ("synchronous", "buffered", "more"),
    full_except(
        [
            ("fedavg", "fedbuff", {}),
            ("fedvarp", "ca2fl", {"uplink": {"codec": "qsgd"}}),
            ("mifa", "ace", {"client": {"local_steps": 2, "lane": 1}}),
            ("fedavg", "fedavg", {"client": {"local_steps": 2, "momentum": 0.5, "lr_decay": 0.9}}),
            ("fedstale", "fedstale", {"faults": {"nan": 0.2}, "on_client_error": "drop"}),
            ("fedstale", "fedstale", CRASHES),
            ("scaffold", "scaffold", {}),
            ("fedar", "fedar", {}),
            ("fedstale_recent", "fedstale_recent", {}),
        ],
        0,
        1,
        4,
        5,
    ),
)
def test_zero_delay_equals_synchronous_training(synchronous, buffered, more, tmp_path):
    scenario = DIGITS | {"rounds": 4, "participation": {"kind": "uniform", "size": 14}} | more
    process = build_experiment(read(scenario, {})).process
    arrivals = [[[int(client), version] for client in process.cohort(version + 1)[::-1]] for version in range(4)]
    server = {"kind": "buffered", "buffer": 14, "arrivals": arrivals}
    expected = fedsim.run(scenario | {"strategy": {"name": synchronous}}, out=tmp_path / "rounds")
    found = fedsim.run(scenario | {"strategy": {"name": buffered}, "server": server}, out=tmp_path / "buffered")
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]


def test_refill_after_full_step_equals_synchronous_training(tmp_path):
    scenario = DIGITS | {"rounds": 3, "devices": {"steps_per_s": {"law": "lognormal", "median": 10, "sigma": 1}}}
    server = {"kind": "buffered", "buffer": 23, "refill": "step"}
    expected = fedsim.run(scenario, out=tmp_path / "rounds")
    found = fedsim.run(scenario | {"strategy": {"name": "fedbuff"}, "server": server}, out=tmp_path / "buffered")
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]
    times = [run.rounds.query("metric == 'virtual_s'")["value"].tolist() for run in (found, expected)]
    assert times[0] == pytest.approx(times[1])


@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("case", full_except(CASES, "scaffold"))
def test_processes_equal_serial(case, tmp_path):
    scenario = ASYNCHRONOUS | CASES[case]
    hosted = fedsim.run(scenario | {"engine": {"kind": "processes", "hosts": 2}}, out=tmp_path / "hosted")
    assert read_results(hosted) == read_results(fedsim.run(scenario, out=tmp_path / "serial"))


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("case", CASES)
def test_ray_equals_serial(case, cluster, tmp_path):
    scenario = ASYNCHRONOUS | CASES[case]
    hosted = fedsim.run(scenario | {"engine": {"kind": "ray", "hosts": 2, "address": cluster}}, out=tmp_path / "hosted")
    assert read_results(hosted) == read_results(fedsim.run(scenario, out=tmp_path / "serial"))


@pytest.mark.parametrize("case", full_except(CASES, "ca2fl", "scaffold", "native"))
def test_resumed_run_equals_uninterrupted_run(case, tmp_path):
    scenario = ASYNCHRONOUS | CASES[case]
    fedsim.run(scenario | {"rounds": 5, "checkpoint": {"every": 5}}, out=tmp_path / "short")
    assert read_results(fedsim.resume(tmp_path / "short", rounds=12)) == read_results(
        fedsim.run(scenario, out=tmp_path / "whole")
    )


@pytest.mark.parametrize("case", full_except(CASES, "ca2fl"))
def test_resume_after_interrupt_gives_identical_results(case, tmp_path):
    def interrupt(phase, round):
        if (phase, round) == ("step", 6):
            os.kill(os.getpid(), signal.SIGINT)

    scenario = ASYNCHRONOUS | CASES[case]
    with pytest.raises(KeyboardInterrupt):
        execute_run(read(scenario, {}), out=tmp_path / "stopped", on_phase=interrupt)
    assert read_results(fedsim.resume(tmp_path / "stopped")) == read_results(
        fedsim.run(scenario, out=tmp_path / "whole")
    )


@pytest.mark.parametrize(("kernel", "kind"), [("torch", LaneKernel), ("auto", NativeKernel)])
def test_jobs_in_flight_are_batched_with_buffer_size_one(kernel, kind, monkeypatch, tmp_path):
    sizes, train = [], kind.train

    def count(self, params, clients, *args, **kwargs):
        sizes.append(len(clients))
        return train(self, params, clients, *args, **kwargs)

    monkeypatch.setattr(kind, "train", count)
    scenario = ASYNCHRONOUS | {
        "rounds": 80,
        "server": {"kind": "buffered"},
        "faults": None,
        "engine": {"kind": "serial", "nodes": 1},
    }
    scenario |= {"strategy": {"name": "fedbuff"}, "devices": {"jitter": 0.2}}
    runs = [
        fedsim.run(scenario, out=tmp_path / str(lane), client__lane=lane, client__kernel=kernel) for lane in (1, "auto")
    ]
    assert len(sizes) < 20 < 80 <= sum(sizes)
    with np.load(runs[0].folder / "params.npz") as alone, np.load(runs[1].folder / "params.npz") as together:
        for name in alone:
            np.testing.assert_allclose(together[name], alone[name], atol=1e-4)


@pytest.mark.parametrize("lane", [1, "auto"])
def test_two_jobs_of_one_client_draw_different_batches(lane, tmp_path):
    scenario = DIGITS | {"rounds": 1, "client": {"local_steps": 1, "batch_size": 2, "lane": lane}}
    run = fedsim.run(scenario | {"server": {"kind": "buffered", "arrivals": [[[0, 0], [0, 0]]]}}, out=tmp_path / "run")
    assert run.rounds.query("metric == 'update_variance'")["value"].item() > 0
