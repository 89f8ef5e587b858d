"""Gossip keeps its models on the GPU, and where a model is kept changes no bit."""

from itertools import cycle

import numpy as np
import pytest

import fedsim
from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.gossip.arithmetic import Arithmetic, GpuArithmetic
from fedsim.strategies.peers.model_averaging import ModelAveragingInputs, ParameterTensorSlices
from tests.clients.fakes import full_except
from tests.gossip.test_rare import ref
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import own, parameters, run, scenario
from tests.gpu.test_residency import last_round

RARE = {"name": "gossip", "preset": "rare"}
CORRECTED = {"name": "gossip", "preset": "corrected"}
TICKS = {"interval": [1, 2], "delay": {"kind": "uniform", "high": 1}}
CASES = {
    "rare": scenario(
        {"momentum": 0.5, "lane": 2},
        strategy=RARE | {"weights": "examples"},
        faults={"crash": 0.2},
        on_client_error="drop",
    ),
    "adam": scenario({"optimizer": "adam", "lr": 0.001, "lane": 1}, strategy=RARE),
    "tracking": scenario({"lane": 2}, strategy=CORRECTED | {"tracking": True}, personal={"method": "fedper"}),
    "asynchronous": scenario(strategy=CORRECTED | {"asynchronous": TICKS}),
    "local buffers": scenario({"drop_last": True}, strategy=RARE, model=own("norm", buffers="local")),
    "nothing measured": scenario(strategy={"name": "gossip", "track_variance": False}),
    "median": scenario(strategy=RARE | {"average": ref("median")}),
}
MODEL_BYTES = 4 * 111_610
LARGE = scenario(
    {"local_steps": 1, "batch_size": 4, "lr": 0.01},
    data={"dataset": "synthetic", "clients": 20, "examples": 20},
    model={"name": "mlp", "hidden": [300, 300]},
    participation={"kind": "uniform", "size": 10},
    strategy={"name": "gossip", "preset": "churn", "evaluate_nodes": 2},
    rounds=2,
)


def read_bits(summary):
    return summary["params_sha256"], summary["final"]


@pytest.mark.parametrize("correct", [False, True])
@pytest.mark.parametrize("weights", [[0.2, 0.3, 0.5], [0.5, 0.5, 0.0], [0.0, 1.0, 0.0]], ids=str)
def test_merge_equals_the_reference(weights, correct):
    models = np.random.default_rng(0).standard_normal((3, 45), np.float32) + 1
    models[1, 10:20], models[:, 20:30], models[:, 30:40] = -models[0, 10:20], models[0, 20:30], 0.1
    names = "random", "opposite", "equal", "constant"
    tensors = ParameterTensorSlices(names, tuple(slice(k, k + 10) for k in range(0, 40, 10)), 45)
    results = []
    for arithmetic in (GpuArithmetic(tensors, TrainingDevice("cuda")), Arithmetic(tensors)):
        moments, m = arithmetic.measure(models), np.array(weights)
        row = ModelAveragingInputs(list(models), moments.means, moments.variances, m, m)
        out, found = arithmetic.merge([row], correct=correct)
        results.append([np.asarray(out), *vars(moments).values(), *vars(found).values()])
    for gpu, cpu in zip(*results, strict=True):
        np.testing.assert_allclose(gpu, cpu, rtol=2e-7)


@pytest.mark.parametrize("name", full_except(CASES, "rare"))
def test_gpu_agrees_with_the_cpu_and_keeps_its_bits_after_a_resume_with_models_in_ram(name, monkeypatch):
    source = CASES[name] | {"rounds": 4, "checkpoint": {"every": 2}}
    gpu, cpu = run(source), run(source, "cpu")
    np.testing.assert_allclose(parameters(gpu), parameters(cpu), atol=1e-4)
    assert gpu["final"] == pytest.approx(cpu["final"], abs=1e-4)
    answers = cycle([True, False, False, True, False])
    monkeypatch.setattr("fedsim.clients.memory.BLOCK_ROWS", 2)
    monkeypatch.setattr(TrainingDevice, "has_free_memory", lambda self, nbytes: self.is_gpu and next(answers))
    resumed = fedsim.resume(run(source, rounds=2)["folder"], rounds=4)
    assert read_bits(resumed.summary) == read_bits(gpu)


@pytest.mark.simulated
def test_round_with_an_evaluation_copies_no_model():
    counts = last_round(LARGE, engine__nodes=4, client__momentum=0.5)
    assert counts["up_bytes"] + counts["down_bytes"] < MODEL_BYTES


@pytest.mark.simulated
def test_bits_are_equal_if_the_gpu_holds_only_a_few_models():
    keys = {"client__lane": 1, "engine__nodes": 1, "participation__size": 16}
    expected = run(LARGE, **keys)
    with simulated_cuda.memory(14 * MODEL_BYTES):
        assert read_bits(run(LARGE, **keys)) == read_bits(expected)


@pytest.mark.full
@pytest.mark.parametrize(
    "engine",
    [
        {"kind": "processes"},
        pytest.param({"kind": "ray", "gpus_per_host": 0.5, "capacity_timeout_s": 120}, marks=pytest.mark.ray),
    ],
    ids=["processes", "ray"],
)
def test_two_hosts_equal_one(engine):
    source = CASES["rare"]
    assert read_bits(run(source | {"engine": engine | {"nodes": 2, "hosts": 2}})) == read_bits(run(source))
