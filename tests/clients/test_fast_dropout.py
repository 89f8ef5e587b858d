"""Large dropout masks of a user's model come from the fast generator, in every pass that draws them."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.clients.kernels import factory, fast_dropout
from fedsim.clients.kernels.fast_dropout import MIN_VALUES, FastDropout
from fedsim.clients.kernels.text.backward_trial import RandomDraws
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.scenario import from_dict
from tests.clients.fakes import ragged

needs_redispatch = pytest.mark.skipif(fast_dropout._redispatch is None, reason="this PyTorch cannot redispatch")
WIDTH = 8192


class Net(nn.Module):
    """The tracer does not understand `cumsum`."""

    def __init__(self, width=WIDTH, is_reentrant=None):
        super().__init__()
        self.first, self.last = nn.Linear(64, width), nn.Linear(width, 10)
        self.is_reentrant = is_reentrant

    def block(self, x):
        return self.last(functional.dropout(x.tanh(), 0.5, self.training))

    def forward(self, x):
        x = self.first(x.flatten(1).cumsum(1) / 64)
        if self.is_reentrant is None:
            return self.block(x)
        return checkpoint(self.block, x, use_reentrant=self.is_reentrant)


class Traceable(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, WIDTH), nn.Dropout(0.5), nn.Linear(WIDTH, 10))


def build_scenario(model, **options):
    return {
        "name": "masks",
        "rounds": 2,
        "data": {"dataset": "digits", "clients": 2},
        "model": {"name": f"{__file__}:{model.__name__}", **options},
        "client": {"local_steps": 2, "batch_size": 16, "lr": 0.01},
        "engine": {"kind": "serial"},
    }


def train(model, client=None, **options):
    """Return whether a model gets the fast generator, and a client's update."""
    work = LocalTrainingConfig(local_steps=2, batch_size=16, lr=0.01, **(client or {}))
    config = from_dict(build_scenario(model, **options)).model
    trainer = Trainer(config, work, ragged((64,), np.array([32]), 10), 1)
    result = trainer.kernel.train(trainer.create_initial_model(), np.array([0]), 1)
    return trainer.kernel_choice.has_fast_dropout, np.array(result.deltas).tobytes()


def list_draws(function):
    with FastDropout(), RandomDraws() as found:
        function()
    return {str(operation).split(".")[1] for operation, _ in found.draws}


@pytest.mark.parametrize("inplace", [False, True])
def test_large_masks_drop_the_right_share_and_small_ones_are_pytorchs(inplace):
    torch.manual_seed(0)
    x = torch.ones(4 * MIN_VALUES, requires_grad=True)
    with FastDropout():
        y = functional.dropout(x * 1, 0.25, inplace=inplace)
        assert torch.equal(functional.dropout(x, 0.25, training=False), x)
    y.sum().backward()
    assert y.unique().tolist() == pytest.approx([0, 4 / 3])
    assert (y == 0).float().mean().item() == pytest.approx(0.25, abs=0.01)
    assert torch.equal(x.grad, y)
    assert list_draws(lambda: functional.dropout(x * 1, inplace=inplace)) == {"randint"}
    assert list_draws(lambda: functional.dropout(torch.ones(MIN_VALUES - 1))) == {"bernoulli_"}
    assert list_draws(lambda: torch.vmap(functional.dropout, randomness="different")(x.view(2, -1))) != {"randint"}


@needs_redispatch
@pytest.mark.parametrize("need_weights", [False, True])
def test_pytorchs_attention_layer_gets_fast_masks(need_weights):
    layer, x = nn.MultiheadAttention(8, 2, dropout=0.1, batch_first=True), torch.randn(2, 64, 8)
    assert list_draws(lambda: layer(x, x, x, need_weights=need_weights)) == {"randint"}


def train_with_pytorchs_masks(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(factory, "gains_from_fast_dropout", lambda *_, **__: False)
        return train(Net)


def test_only_untraceable_models_with_large_masks_get_fast_ones(monkeypatch):
    is_fast, update = train(Net)
    was_fast, plain_update = train_with_pytorchs_masks(monkeypatch)
    assert (is_fast, was_fast) == (True, False)
    assert update != plain_update
    assert train(Net, {"lane": 1}) == (True, update)
    assert not train(Net, width=64)[0]
    assert not train(Traceable, {"kernel": "torch"})[0]


@needs_redispatch
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_repeated_forward_pass_gets_the_same_masks(is_reentrant):
    assert train(Net, is_reentrant=is_reentrant) == train(Net)


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_repeated_forward_pass_keeps_pytorchs_masks_if_it_cannot_be_reached(is_reentrant, monkeypatch):
    monkeypatch.setattr(fast_dropout, "_redispatch", None)
    assert train(Net, is_reentrant=is_reentrant) == train_with_pytorchs_masks(monkeypatch)


@pytest.mark.slow
def test_hosts_and_a_resumed_run_have_the_bits_of_the_serial_engine(two_hosts, tmp_path):
    scenario = build_scenario(Net) | {"checkpoint": {"every": 1}, "evaluate": {"every": 1}}
    serial = fedsim.run(scenario, out=tmp_path / "serial").summary
    assert "fast dropout" in serial["engine"]["training"]
    hosted = fedsim.run(scenario, engine=two_hosts, rounds=1, out=tmp_path / "hosts")
    assert fedsim.resume(hosted.folder, rounds=2).summary["params_sha256"] == serial["params_sha256"]
