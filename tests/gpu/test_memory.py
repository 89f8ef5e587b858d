"""The GPU memory that batched training needs, and the errors when the GPU is too small."""

import gc
import re

import numpy as np
import pytest

from fedsim.core import CapacityError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import BASE, IMAGES, own, ref, run, scenario

pytestmark = [pytest.mark.simulated, pytest.mark.usefixtures("data_files")]

EVERYBODY = {"participation": {"kind": "full"}, "engine": {"kind": "serial", "nodes": 1, "device": "cuda"}}
WIDE = {"name": "mlp", "hidden": [4096]}
ADAM = {"optimizer": "adam", "lr": 0.001}


def trainer_and_start(source):
    """Return the trainer of a scenario's GPU host, and the first model."""
    from fedsim.backends.host_factory import create_host

    experiment = build_experiment(from_dict(source))
    return create_host(
        experiment.build_host_plan(), experiment.data, [0]
    ).trainer, experiment.trainer.create_initial_model()


@pytest.fixture(autouse=True)
def _restore_settings():
    from fedsim.clients.reproducible_numerics import restoring_gpu_settings

    with restoring_gpu_settings():
        yield


def test_a_lane_synchronizes_at_most_twice():
    client = {"local_steps": 20, "batch_size": 256, "augment": ["crop", "flip"]}
    trainer, start = trainer_and_start(scenario(client, data=IMAGES, **EVERYBODY))
    simulated_cuda.reset()
    (lane,) = trainer.train_lanes(start, np.arange(3), 1)
    assert lane.steps.tolist() == [20] * 3
    assert simulated_cuda.counts()["waits"] <= 2


@pytest.mark.parametrize(
    ("client", "model", "data", "lane_bytes"),
    [
        pytest.param({}, WIDE, BASE["data"], 16 << 20, id="mlp"),
        pytest.param(ADAM, WIDE, BASE["data"], 32 << 20, id="mlp, adam", marks=pytest.mark.full),
        pytest.param({"momentum": 0.9, "clip_norm": 1.0}, WIDE, BASE["data"], 24 << 20, id="mlp, momentum, clipping"),
        pytest.param({"batch_size": 16}, {"name": "cnn"}, IMAGES, 16 << 20, id="cnn"),
        pytest.param(
            {"batch_size": 2}, {"name": "resnet18-gn"}, IMAGES, 500 << 20, id="resnet", marks=pytest.mark.full
        ),
    ],
)
def test_an_automatic_lane_stays_within_lane_bytes(client, model, data, lane_bytes):
    source = scenario(client | {"lane_bytes": lane_bytes}, model=model, data=data, **EVERYBODY)
    trainer, start = trainer_and_start(source)
    assert 1 < trainer.kernel_choice.lane_size <= data["clients"]
    gc.collect()
    simulated_cuda.reset()
    before = simulated_cuda.counts()["live"] + start.nbytes  # the global model is there once for all lanes
    list(trainer.train_lanes(start, np.arange(trainer.kernel_choice.lane_size), 1))
    used = simulated_cuda.counts()["peak"] - before
    assert lane_bytes / 3 < used <= lane_bytes


@pytest.mark.parametrize("strategy", ["fedvarp", "gossip"])
def test_a_finished_run_frees_the_gpu(strategy):
    gc.collect()
    before = simulated_cuda.counts()["live"]
    run(scenario(strategy={"name": strategy}, rounds=1))
    assert simulated_cuda.counts()["live"] <= before


def test_the_default_lane_follows_the_size_of_the_gpu(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_BYTES", str(4 << 30))
    assert re.search(rf"\b{2 << 30}\b", run(scenario())["engine"]["training"])


@pytest.mark.parametrize(
    ("free_bytes", "source"),
    [
        pytest.param(10_000, scenario(), id="data"),
        pytest.param(2_000_000, scenario(model=WIDE), id="lane"),
        pytest.param(10_000, scenario({"lane": 1}, model=WIDE), id="model"),
        pytest.param(2_000_000, scenario(model=own("tanh"), strategy="fisher"), id="fisher", marks=pytest.mark.full),
        pytest.param(2_000_000, scenario({"work": ref("Hungry")}, on_client_error="drop"), id="custom training"),
    ],
)
def test_running_out_of_memory_is_a_capacity_error(free_bytes, source):
    gc.collect()  # memory that earlier runs still hold would be freed during this one
    with simulated_cuda.memory(free_bytes), pytest.raises(CapacityError, match="cuda"):
        run(source)
