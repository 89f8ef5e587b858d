"""The fast step of SGD with momentum has the bits of the tensor-by-tensor step."""

from dataclasses import replace

import numpy as np
import pytest
from torch import nn

from fedsim.clients.kernels import heavy_ball
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.models.mlp import Mlp
from tests.clients.fakes import ragged
from tests.clients.test_own_modules import EVERYONE, Written

WORK = LocalTrainingConfig(kernel="torch", batch_size=4, lr=0.1, local_epochs=1)
DROPOUT = Written(make=lambda f, c: nn.Sequential(nn.Linear(f, 96), nn.Dropout(), nn.Linear(96, c)))


@pytest.mark.parametrize("model", [Mlp(hidden=(64, 7)), DROPOUT], ids=["dense", "sequential"])
@pytest.mark.parametrize(
    "options", [{"momentum": 0.9}, {"weight_decay": 0.1}, {"momentum": 0.9, "weight_decay": 0.1}], ids=str
)
@pytest.mark.slow
def test_the_fast_step_keeps_every_bit(model, options, monkeypatch):
    trainer = Trainer(model, replace(WORK, **options), ragged((6,)), seed=7)
    start = trainer.create_initial_model()
    shift = np.random.default_rng(0).standard_normal((len(EVERYONE), len(start)), np.float32)
    changes = [{}, {"proximal_mu": 0.3}, {"shift": shift}, {"shift": shift, "decay": 0.2, "proximal_mu": 0.3}]

    def train():
        results = (trainer.train(start, EVERYONE, 2, None, TrainingAdjustments(**change)) for change in changes)
        return [result.deltas.tobytes() for result in results]

    calls, step = [], heavy_ball._step_unfused
    monkeypatch.setattr(heavy_ball, "_step_unfused", lambda *arguments: calls.append(step(*arguments)))
    fast = train()
    assert calls
    calls.clear()
    monkeypatch.setattr(heavy_ball, "MAX_ELEMENTS", 0)
    assert train() == fast
    assert not calls
