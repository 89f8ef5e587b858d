"""Small networks with batch normalization or dropout train in lanes, with the results of the sequential kernel."""

import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from tests.clients.fakes import full_except, ragged
from tests.clients.test_own_modules import Written
from tests.engine.scattering import scattering_clients
from tests.gpu import simulated_cuda
from tests.gpu.scenarios import parameters, run, scenario

pytestmark = pytest.mark.filterwarnings("ignore:There is a performance drop", "ignore:.*cuDNN")

WORK = LocalTrainingConfig(batch_size=6, lr=0.02, local_epochs=1, momentum=0.9, weight_decay=0.01)
# There are short last batches, batches of one example, and a client without examples.
COUNTS = np.array([7, 18, 1, 10, 0, 17, 13, 12, 16, 18])
EVERYONE = np.arange(len(COUNTS))


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        return self.function(self, x)


def count_calls(layer, x):
    layer.total = layer.total + layer.training
    return x


def dense(*layers):
    return nn.Sequential(nn.Flatten(), nn.Linear(32, 8), *layers, nn.Tanh(), nn.Linear(8, 4))


def convolutional():
    block = nn.Conv2d(2, 3, 3, padding=1), nn.BatchNorm2d(3), nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.Dropout2d(0.3)
    return nn.Sequential(*block, nn.Flatten(), nn.Dropout(), nn.Linear(12, 4))


BATCHABLE = {
    "convolutional": convolutional,
    "batch norm": lambda: dense(nn.BatchNorm1d(8), Apply(lambda layer, x: x + layer.total)),
    "dropout": lambda: dense(nn.Dropout(inplace=True), nn.Dropout(0.0), nn.Dropout(0.2)),
    "one layer twice": lambda: dense(*[nn.BatchNorm1d(8, affine=False, momentum=0.5), nn.Linear(8, 8)] * 2),
}
UNBATCHABLE = {
    "noise": lambda: Apply(lambda _, x: x + torch.randn_like(x)),
    "python's generator": lambda: Apply(lambda _, x: x + 1e-6 * random.random()),
    "own buffer": lambda: Apply(count_calls),
    "mixed examples": lambda: Apply(lambda _, x: x + 0.01 * x.mean(0)),
    "cumulative average": lambda: nn.BatchNorm1d(8, momentum=None),
    "batch axis second": lambda: Apply(lambda layer, x: nn.functional.dropout(x.T, training=layer.training).T),
}


def build(make, **options):
    model = Written(make=lambda *_: make())
    return Trainer(model, replace(WORK, **options), ragged((2, 4, 4), COUNTS), seed=7, device="cuda")


def train(trainer, clients=EVERYONE, start=None):
    result = trainer.train(trainer.create_initial_model() if start is None else start, clients, 2)
    parts = result.deltas, result.losses[:, None], result.optimizer_state, result.buffers
    return np.hstack([np.asarray(part) for part in parts if part is not None])


@pytest.mark.parametrize("name", full_except(BATCHABLE, "convolutional", "batch norm"))
def test_a_client_gets_its_own_statistics_and_masks_in_any_lane(name):
    lanes, alone = build(BATCHABLE[name]), build(BATCHABLE[name], lane=1)
    assert lanes.kernel_choice.lane_size >= len(COUNTS), lanes.describe()
    expected, first = train(alone), train(lanes)
    np.testing.assert_allclose(first, expected, rtol=1e-4, atol=2e-5)
    np.testing.assert_allclose(train(lanes, EVERYONE[5:]), expected[5:], rtol=1e-4, atol=2e-5)
    np.testing.assert_array_equal(train(lanes), first)
    np.testing.assert_array_equal(train(lanes, EVERYONE[:1]), expected[:1])


def test_clients_may_start_from_their_own_weights_and_statistics():
    lanes, alone = build(convolutional), build(convolutional, lane=1)
    starts = lanes.create_initial_model() * np.linspace(1, 2, len(COUNTS), dtype=np.float32)[:, None]
    np.testing.assert_allclose(train(lanes, start=starts), train(alone, start=starts), rtol=1e-4, atol=2e-5)


@pytest.mark.parametrize("name", full_except(UNBATCHABLE, "python's generator", "own buffer", "mixed examples"))
def test_other_state_or_randomness_keeps_the_sequential_kernel(name):
    assert build(lambda: dense(nn.Dropout(), UNBATCHABLE[name]())).kernel_choice.kernel == "sequential"


def test_large_steps_keep_the_sequential_kernel():
    assert build(convolutional, batch_size=1 << 20).kernel_choice.kernel == "sequential"


@pytest.mark.simulated
def test_a_lane_takes_fewer_operations_and_never_waits_between_steps():
    def count(**options):
        trainer = build(convolutional, **options)
        start = trainer.create_initial_model()
        simulated_cuda.reset()
        trainer.train(start, EVERYONE, 2)
        return simulated_cuda.counts()

    lanes = count()
    assert 1.5 * lanes["ops"] < count(lane=1)["ops"]
    assert count(local_epochs=2)["waits"] == lanes["waits"]


def batch_norm_mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(), nn.Linear(8, 10))


BUFFERED = {"server": {"kind": "buffered", "buffer": 3}, "devices": {"jitter": 1.0}, "rounds": 4}
RUNS = {
    "scaffold": {"strategy": {"name": "scaffold"}},
    "local buffers": {"model": {"name": f"{__file__}:batch_norm_mlp", "buffers": "local"}},
    "step hooks": {"client": {"objective": "moon"}},
    "ditto": {"personal": {"method": "ditto"}},
    "gossip": {"strategy": {"name": "gossip", "preset": "corrected", "topology": {"kind": "ring"}}},
    "buffered": {"model": {"name": "mlp_dropout", "hidden": [8]}, **BUFFERED},
    "built-in": {"model": {"name": "mlp_dropout", "hidden": [8]}},
}


@pytest.mark.parametrize("name", full_except(RUNS, "scaffold"))
def test_a_run_in_lanes_equals_a_sequential_run(name):
    source = scenario(**{"model": {"name": f"{__file__}:batch_norm_mlp"}, "rounds": 2} | RUNS[name])
    lanes, alone = run(source, engine__nodes=1), run(source, engine__nodes=1, client__lane=1)
    assert lanes["engine"]["training"].startswith("vmap")
    np.testing.assert_allclose(parameters(lanes), parameters(alone), atol=1e-5)


@pytest.mark.full
def test_a_lane_has_the_same_bits_on_any_host():
    source = scenario(model={"name": f"{__file__}:batch_norm_mlp"}, participation="full")
    with scattering_clients():
        scattered = run(source, engine__kind="processes", engine__hosts=2)
    assert scattered["params_sha256"] == run(source)["params_sha256"]
