"""Each kernel gives the weights of a plain `torch.optim` loop. The tests of the lowest versions include this file."""

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from fedsim.clients.batches import draw_batches
from fedsim.clients.kernels.lanes import vmap
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.cnn import Cnn
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model
from tests.clients.fakes import collect, ragged

SHAPE, CLIENTS = (2, 8, 8), np.arange(3)
DATA = ragged(SHAPE, np.array([9, 4, 6]))
pytestmark = pytest.mark.slow
CNN = Cnn(channels=(3, 4), dense=(8,))
KERNELS = {
    "sequential": (CNN, {"kernel": "torch", "lane": 1}),
    "tuned_sequential": (CNN, {"kernel": "torch"}),
    "vmap": (CNN, {"kernel": "torch", "lane": 3}),
    "dense": (Mlp(hidden=(8,)), {"kernel": "torch", "lane": 3}),
    "native": (CNN, {"kernel": "native"}),
}


def assert_equals_plain_loop(model, options):
    work = LocalTrainingConfig(batch_size=2, lr=0.1, local_steps=3, momentum=0.5, **options)
    trainer = Trainer(model, work, DATA, seed=7)
    start, deltas = trainer.create_initial_model(), collect(trainer, CLIENTS, round=2).deltas
    for client in CLIENTS[:, None]:
        module = build_model(model, SHAPE, 4)
        torch.nn.utils.vector_to_parameters(torch.tensor(start), module.parameters())
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5)
        for positions in draw_batches(work, 7, 2, client, DATA.num_examples[client]).positions[0]:
            examples = DATA.rows(client, positions[None])
            optimizer.zero_grad()
            cross_entropy(module(torch.tensor(examples.x[0])), torch.tensor(examples.y[0])).backward()
            optimizer.step()
        expected = torch.nn.utils.parameters_to_vector(module.parameters()).detach().numpy() - start
        assert np.linalg.norm(deltas[client[0]] - expected) < 1e-5 * np.linalg.norm(expected)
    return trainer.kernel_choice


def lose_gradients(monkeypatch, when):
    def grad_and_value(*arguments, **options):
        def call(*inputs):
            gradients, value = torch.func.grad_and_value(*arguments, **options)(*inputs)
            return torch.utils._pytree.tree_map(torch.zeros_like, gradients) if when() else gradients, value

        return call

    monkeypatch.setattr(vmap, "grad_and_value", grad_and_value)


@pytest.mark.parametrize("kernel", KERNELS)
def test_a_kernel_equals_a_plain_loop(kernel):
    assert assert_equals_plain_loop(*KERNELS[kernel]).kernel == kernel


def test_vmap_trains_where_inference_mode_gives_zero_gradients(monkeypatch):
    # As PyTorch does before 2.12.
    lose_gradients(monkeypatch, torch.is_inference_mode_enabled)
    assert assert_equals_plain_loop(*KERNELS["vmap"]).kernel == "vmap"


def test_a_wrong_kernel_of_a_built_in_model_is_not_used(monkeypatch):
    lose_gradients(monkeypatch, lambda: True)
    assert assert_equals_plain_loop(*KERNELS["vmap"]).is_sequential
