"""A model's operations are counted as it runs, and counting changes no result."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.api import read
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules.flops import Flops, count_flops

ENCODER = 7 * (4 * 8 * 8 + 2 * 8 * 16) + 2 * 7 * 7 * 8


def create_encoder():
    return nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)


@pytest.mark.parametrize(
    ("module", "shape", "products"),
    [
        (nn.Conv2d(4, 6, 3, groups=2), (4, 7, 7), 5 * 5 * 6 * 2 * 9),
        (nn.ConvTranspose1d(4, 6, 3, stride=2), (4, 7), 7 * 4 * 6 * 3),
        (nn.LSTM(8, 5, batch_first=True, bidirectional=True), (7, 8), 2 * 7 * 4 * 5 * (8 + 5)),
        (nn.LSTM(8, 5, batch_first=True, bias=False), (7, 8), 7 * 4 * 5 * (8 + 5)),
        (nn.GRU(8, 5, batch_first=True), (7, 8), 7 * 3 * 5 * (8 + 5)),
        (create_encoder(), (7, 8), ENCODER),
        (create_encoder().eval().requires_grad_(False), (7, 8), ENCODER),
    ],
)
def test_the_count_equals_the_formula(module, shape, products):
    assert count_flops(module, torch.ones(3, *shape)).forward == 2 * products


def test_a_trainer_counts_a_custom_model_without_changing_its_updates(tmp_path):
    def create_model():
        frozen = nn.Conv2d(1, 4, 3).requires_grad_(False)
        return nn.Sequential(frozen, nn.BatchNorm2d(4), nn.Dropout(), nn.Flatten(), nn.LazyLinear(3))

    x, y = np.random.default_rng(0).random((24, 1, 8, 8), np.float32), np.arange(24) % 3
    np.savez(tmp_path / "data.npz", x=x, y=y, x_test=x, y_test=y)
    scenario = {
        "rounds": 1,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 2, "partition": {"kind": "iid"}},
        "client": {"local_steps": 2, "batch_size": 4, "lr": 0.1},
        "strategy": {"name": "fedavg"},
        "participation": {"kind": "uniform", "size": 2},
    }
    trainer = build_experiment(read({"name": "flops", **scenario}, {"model": create_model})).trainer
    start, clients = trainer.create_initial_model(), np.arange(2)
    before, generator = trainer.train(start, clients, 1).deltas.copy(), torch.get_rng_state()
    convolution, linear = 2 * 36 * 4 * 9, 2 * 144 * 3
    assert trainer.flops == Flops(convolution + linear, 2 * linear)
    assert torch.equal(generator, torch.get_rng_state())
    assert np.array_equal(before, trainer.train(start, clients, 1).deltas)
