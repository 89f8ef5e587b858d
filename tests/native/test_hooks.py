"""Step hooks around the library's passes: which way they take, and that a client depends on no other."""

import numpy as np
import pytest
import torch

from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.mlp import Mlp
from tests.clients.fakes import collect, ragged
from tests.clients.step_hooks import Moon, Sam, plain_loop, with_hooks
from tests.clients.test_step_hooks import COUNTS, EVERYONE, FAULTS, make_hook, train
from tests.native.paper_hooks import HOOKS

DATA = ragged((6,), COUNTS)


@pytest.fixture(scope="module")
def trainer():
    work = LocalTrainingConfig(local_epochs=2, batch_size=5, lr=0.05, momentum=0.5, kernel="native")
    return Trainer(Mlp(hidden=(8,)), work, DATA, seed=7)


@pytest.mark.parametrize(("moon", "sam"), [(True, False), (False, True), (True, True)])
def test_a_users_hook_needs_no_graph_of_the_layers_and_agrees_with_a_plain_loop(moon, sam, trainer, monkeypatch):
    monkeypatch.delattr(Passes, "run_head")
    hooks = [hook for hook, is_used in [(Moon(), moon), (Sam(), sam)] if is_used]
    expected = plain_loop(trainer, DATA, 1, moon=moon, sam=sam)[0]
    np.testing.assert_allclose(train(trainer, *hooks).deltas[1], expected, atol=2e-6)


def penalize_some(self, step, loss):
    if step.client % 2 == 0 or step.number < 2:
        return loss
    (slope,) = torch.autograd.grad(loss, step.features, create_graph=True, allow_unused=True)
    return loss + slope.square().sum()


def test_a_client_has_the_same_bits_alone_even_if_others_need_the_graph(trainer):
    adjust = with_hooks(trainer, Moon(), make_hook(adjust_loss=penalize_some))
    together = collect(trainer, EVERYONE, build_adjustments=adjust).deltas
    for client in EVERYONE[::-1]:
        alone = collect(trainer, np.array([client]), build_adjustments=adjust).deltas
        assert alone.tobytes() == together[client].tobytes()


@pytest.fixture(scope="module")
def kernels():
    options = {"local_epochs": 1, "batch_size": 4, "lr": 0.05, "momentum": 0.5, "weight_decay": 0.1, "lane": 1}
    works = [LocalTrainingConfig(**options, kernel=kernel) for kernel in ("native", "torch")]
    return [Trainer(Mlp(hidden=(8,)), work, DATA, seed=7) for work in works]


@pytest.mark.parametrize("name", HOOKS)
def test_a_papers_hook_agrees_with_pytorch(name, kernels):
    ours, theirs = (train(trainer, make_hook(**HOOKS[name])).deltas for trainer in kernels)
    np.testing.assert_allclose(ours, theirs, atol=2e-6)


def test_a_penalty_beside_frozen_layers_reads_no_stale_memory(kernels, monkeypatch):
    monkeypatch.setattr(torch, "empty_like", lambda tensor: torch.full_like(tensor, torch.nan))
    hook = make_hook(adjust_loss=lambda self, step, loss: loss + step.params.square().sum())
    ours, theirs = (train(trainer, hook, frozen=frozenset({0, 1})).deltas for trainer in kernels)
    np.testing.assert_allclose(ours, theirs, atol=2e-6)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_names_the_hooks_line(fault, trainer):
    name, method, kind = FAULTS[fault]
    with pytest.raises(kind) as caught:
        train(trainer, make_hook(**{name: method}))
    assert f"{method.__code__.co_filename}:{method.__code__.co_firstlineno}" in str(caught.value)
