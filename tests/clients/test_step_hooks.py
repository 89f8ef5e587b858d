"""Hooks inside local training agree with plain PyTorch loops in every kernel, and faults name the user's line."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.personal.factory import create_trainer
from fedsim.clients.training import Trainer
from fedsim.core import ClientHooks, LocalTrainingConfig
from fedsim.data.quadratic import Quadratic
from fedsim.models.cnn import Cnn
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.point import Point
from fedsim.personal.ditto import Ditto
from fedsim.personal.fedper import FedPer
from fedsim.plugins.errors import PluginError, PluginNonFiniteError
from tests.clients.fakes import collect, full_except, ragged
from tests.clients.step_hooks import DpSgd, Flip, Moon, Sam, plain_loop, with_hooks
from tests.clients.test_own_modules import Written

COUNTS = np.array([8, 12, 8, 10, 0, 8, 6])
EVERYONE = np.arange(len(COUNTS))
CNN = Cnn(channels=(3,), dense=(5,))
KERNELS = {
    "dense": (Mlp(hidden=(8,)), (6,), 7),
    "sequential": (Mlp(hidden=(8,)), (6,), 1),
    "convolution": (CNN, (1, 6, 6), "auto"),
    "vmap": (Written(make=lambda *_: nn.Sequential(nn.Linear(6, 8), nn.Softsign(), nn.Linear(8, 4))), (6,), 7),
    "batch norm": (
        Written(make=lambda *_: nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))),
        (6,),
        7,
    ),
    "dropout": (Written(make=lambda *_: nn.Sequential(nn.Linear(6, 8), nn.Dropout(), nn.Linear(8, 4))), (6,), 7),
}
EXACT = [name for name in KERNELS if name != "dropout"]
WORKS = {
    "momentum": {"momentum": 0.5, "weight_decay": 0.1, "proximal_mu": 0.3, "clip_norm": 1.0},
    "adamw": {"optimizer": "adamw", "eps": 0.01, "weight_decay": 0.1},
    "plain": {},
}


@cache
def build(kernel, **options):
    model, shape, lane = KERNELS[kernel]
    data = ragged(shape, COUNTS)
    work = LocalTrainingConfig(
        **{"local_epochs": 1, "batch_size": 4, "lr": 0.05, "lane": lane, "kernel": "torch"} | options
    )
    return Trainer(model, work, data, seed=7), data


def train(trainer, *hooks, **fields):
    return collect(trainer, EVERYONE, build_adjustments=with_hooks(trainer, *hooks, **fields))


def make_hook(**methods):
    return type("Mine", (ClientHooks,), methods)()


@pytest.mark.parametrize("work", full_except(WORKS, "momentum"))
@pytest.mark.parametrize("kernel", EXACT)
@pytest.mark.slow
def test_chained_hooks_with_a_mask_and_a_shift_agree_with_a_plain_loop(kernel, work):
    trainer, data = build(kernel, **WORKS[work])
    generator = np.random.default_rng(1)
    shift = 0.1 * generator.standard_normal((len(COUNTS), trainer.layout.size), np.float32)
    mask = generator.random(shift.shape) < 0.7
    adjust = with_hooks(trainer, Flip(), Moon(), Sam(), shift=shift, mask=mask)
    (result,) = trainer.train_lanes(trainer.create_initial_model(), EVERYONE, 2, build_adjustments=adjust)
    assert not result.deltas[~mask].any()
    for client in np.flatnonzero(COUNTS):
        delta, buffers, sums = plain_loop(
            trainer, data, client, flip=True, moon=True, sam=True, shift=shift[client], mask=mask[client]
        )
        np.testing.assert_allclose(result.deltas[client], delta, atol=2e-6)
        np.testing.assert_allclose(result.reports["sums"][client], sums, atol=2e-5)
        if buffers:
            np.testing.assert_allclose(result.buffers[client], torch.cat(buffers), atol=2e-6)


@pytest.mark.parametrize("kernel", EXACT)
@pytest.mark.slow
def test_a_mask_or_a_batch_hook_alone_agrees_with_a_plain_loop(kernel):
    trainer, data = build(kernel)
    mask = np.random.default_rng(1).random((len(COUNTS), trainer.layout.size)) < 0.5
    np.testing.assert_allclose(
        train(trainer, mask=mask).deltas[1], plain_loop(trainer, data, 1, mask=mask[1])[0], atol=1e-6
    )
    flipped = train(trainer, Flip()).deltas
    np.testing.assert_allclose(flipped[1], plain_loop(trainer, data, 1, flip=True)[0], atol=1e-6)
    assert flipped[::2].tobytes() == train(trainer).deltas[::2].tobytes()


@pytest.mark.parametrize("kernel", EXACT)
@pytest.mark.slow
def test_decay_frozen_and_on_step_take_effect(kernel):
    trainer, _ = build(kernel)
    decayed = train(build(kernel, weight_decay=0.2)[0]).deltas
    np.testing.assert_allclose(train(trainer, decay=0.2).deltas, decayed, atol=1e-6)
    frozen = train(trainer, Sam(), frozen=frozenset({0})).deltas
    assert not frozen[:, : trainer.layout.sizes[0]].any()
    assert frozen.any()
    doubled = train(trainer, Moon(), on_step=lambda step: 2 * step.gradient(step.params))
    np.testing.assert_allclose(doubled.deltas, train(trainer, Moon(), lr_factor=2.0).deltas, atol=1e-6)


def test_clients_are_batched_unless_a_hook_needs_a_single_one(monkeypatch):
    trainer, _ = build("dense", local_epochs=None, local_steps=2)
    alone, compute = [], LaneHooks.compute_gradient
    monkeypatch.setattr(LaneHooks, "compute_gradient", lambda *both: alone.append(1) or compute(*both))
    batched = train(trainer, Moon(), Sam()).deltas
    assert not alone
    by_id = make_hook(adjust_loss=lambda self, step, loss: loss + 0 * step.client)
    np.testing.assert_allclose(train(trainer, Moon(), by_id, Sam()).deltas, batched, atol=1e-6)
    assert len(alone) == 12


@pytest.mark.parametrize("draw", [lambda: torch.rand(()), np.random.rand], ids=["torch", "numpy"])
def test_global_generators_are_seeded_for_each_client_and_step(draw):
    hook = make_hook(adjust_gradient=lambda self, step, gradient: torch.zeros_like(gradient) + draw())
    lane, loop = (train(build(kernel)[0], hook).deltas for kernel in ("dense", "sequential"))
    np.testing.assert_allclose(lane, loop, atol=1e-7)
    assert len(set(lane[:, -1].round(5))) == len(COUNTS)


def test_extra_passes_keep_the_dropout_masks():
    trainer, _ = build("dropout")
    assert train(trainer, Sam(rho=0.0)).deltas.tobytes() == train(trainer).deltas.tobytes()


@pytest.mark.parametrize(
    ("options", "tolerance"),
    [
        ({"batch_size": 2, "accumulate": 2}, 1e-6),
        ({"gradient_checkpointing": True}, 1e-6),
        ({"precision": "bfloat16"}, 0.02),
    ],
)
@pytest.mark.slow
def test_memory_options_keep_the_result(options, tolerance):
    got, wanted = (train(build("vmap", **work)[0], Flip(), Moon(), Sam()).deltas for work in (options, {}))
    np.testing.assert_allclose(got, wanted, atol=tolerance)


@pytest.mark.parametrize("kernel", ["dense", "sequential", "convolution"])
@pytest.mark.slow
def test_dp_sgd_clips_each_example_of_its_own_batch(kernel):
    trainer, data = build(kernel, local_epochs=None, local_steps=6, batch_size=2)
    seen = []
    spy = make_hook(adjust_batch=lambda self, step, x, y: seen.append((step.client, step.positions)) or (x, y))
    result = train(trainer, Flip(), DpSgd(), spy)
    assert {0, 1, 3} <= {len(positions) for _, positions in seen}
    for client in (0, 1):
        module, start = trainer.create_module(), torch.from_numpy(trainer.create_initial_model())
        params = start.clone()
        for positions in (positions for owner, positions in seen if owner == client):
            vector_to_parameters(params.clone(), module.parameters())
            for position in positions:
                example = data.rows(np.array([client]), np.array([[position]]))
                x, y = torch.from_numpy(example.x[0]), torch.from_numpy(example.y[0])
                loss = cross_entropy(module(x), 3 - y if client else y)
                gradient = parameters_to_vector(torch.autograd.grad(loss, list(module.parameters())))
                params -= 0.05 * gradient * min(1.0, 0.5 / gradient.norm()) / 2
        np.testing.assert_allclose(result.deltas[client], params - start, atol=1e-6)


def test_examples_that_a_hook_reads_are_augmented_like_the_batch():
    trainer, _ = build("convolution", augment=("crop", "flip"))
    again = make_hook(adjust_batch=lambda self, step, x, y: step.read_examples(step.positions))
    assert train(trainer, again).deltas.tobytes() == train(trainer).deltas.tobytes()


@dataclass(frozen=True)
class PerFedAvg(ClientHooks):
    def adjust_gradient(self, step, gradient):
        second = step.read_examples(step.generator().permutation(step.num_examples)[: step.batch_size])
        return step.gradient(step.params - 0.1 * gradient, second)


@pytest.mark.parametrize(
    ("hook", "trace"), [(Sam(rho=0.5), [0.715, 2.64535, 2.819477]), (PerFedAvg(), [0.8281, 2.020417, 2.218825])]
)
def test_traces_on_two_quadratics(hook, trace):
    data = Quadratic(centers=((0.0,), (4.0,)), curvature=(1.0, 3.0)).load(seed=0)
    trainer = Trainer(Point(init=(1.0,)), LocalTrainingConfig(local_steps=2, lr=0.1), data, seed=7)
    x = trainer.create_initial_model()
    for cohort, expected in zip(([0], [1], [0, 1]), trace, strict=True):
        x = x + collect(trainer, np.array(cohort), params=x, build_adjustments=with_hooks(trainer, hook)).deltas.mean(0)
        assert x[0] == pytest.approx(expected, abs=1e-6)


def test_the_quadratic_kernel_keeps_its_noise_and_applies_a_mask_and_decay():
    data = Quadratic(centers=((0.0, 1.0), (4.0, 2.0)), noise=0.5).load(seed=0)
    work = LocalTrainingConfig(local_steps=3, momentum=0.5)
    trainer, decayed = (Trainer(Point(init=(1.0, 3.0)), w, data, 7) for w in (work, replace(work, weight_decay=0.2)))
    mask = np.array([[True, False], [False, True]])
    adjust = with_hooks(trainer, Sam(rho=0.0), mask=mask, decay=0.2)
    got = collect(trainer, np.arange(2), build_adjustments=adjust).deltas
    np.testing.assert_allclose(got, collect(decayed, np.arange(2)).deltas * mask, atol=1e-7)


def test_a_shared_vector_is_completed_with_the_private_head():
    whole, data = build("dense")
    trainer = create_trainer(KERNELS["dense"][0], whole.work, data, 7, method=FedPer())
    size = trainer.layout.size
    mask = np.random.default_rng(1).random((len(COUNTS), size)) < 0.7
    padded = np.concatenate([mask[1], np.ones(whole.layout.size - size, bool)])
    delta, _, _ = plain_loop(whole, data, 1, moon=True, sam=True, mask=padded)
    np.testing.assert_allclose(train(trainer, Moon(), Sam(), mask=mask).deltas[1], delta[:size], atol=1e-6)


def test_a_personal_copy_trains_on_the_changed_batches_with_its_own_objective():
    whole, data = build("dense")
    trainer = create_trainer(KERNELS["dense"][0], whole.work, data, 7, method=Ditto())

    def train_copy(*hooks):
        adjustments = with_hooks(trainer, *hooks)(EVERYONE)
        return trainer.train(trainer.create_initial_model(), EVERYONE, 2, None, adjustments).personal_state.tobytes()

    assert train_copy(Sam()) == train_copy() != train_copy(Flip())


FAULTS = {
    "loss per example": ("adjust_loss", lambda self, step, loss: step.example_losses, PluginError),
    "detached loss": ("adjust_loss", lambda self, step, loss: loss.detach(), PluginError),
    "NaN loss": ("adjust_loss", lambda self, step, loss: loss + float("nan"), PluginNonFiniteError),
    "NaN in backward": ("adjust_loss", lambda self, step, loss: (0 * loss).sqrt(), PluginNonFiniteError),
    "NaN report": ("adjust_loss", lambda self, step, loss: step.report("a", loss / 0) or loss, PluginNonFiniteError),
    "unknown name": ("adjust_loss", lambda self, step, loss: step.stored["last"], PluginError),
    "short gradient": ("adjust_gradient", lambda self, step, gradient: gradient[1:], PluginError),
    "NaN gradient": ("adjust_gradient", lambda self, step, gradient: gradient / 0, PluginNonFiniteError),
    "no batch": ("adjust_batch", lambda self, step, x, y: None, PluginError),
    "short targets": ("adjust_batch", lambda self, step, x, y: (x, y[1:]), PluginError),
    "label too large": ("adjust_batch", lambda self, step, x, y: (x, y + 4), PluginError),
    "NaN inputs": ("adjust_batch", lambda self, step, x, y: (x / 0, y), PluginNonFiniteError),
    "position too large": ("adjust_batch", lambda self, step, x, y: step.select_examples([99]), PluginError),
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("kernel", ["dense", "sequential"])
def test_a_fault_names_the_hooks_line(kernel, fault, monkeypatch):
    name, method, kind = FAULTS[fault]
    with pytest.raises(kind) as caught:
        train(build(kernel)[0], make_hook(**{name: method}))
    assert f"{__file__}:{method.__code__.co_firstlineno}" in str(caught.value)


def test_features_need_a_hidden_layer_or_a_name():
    data, work = ragged((6,), COUNTS), LocalTrainingConfig()
    with pytest.raises(PluginError, match="feature_layer"):
        train(Trainer(Linear(), work, data, 7), Moon())
    trainer, _ = build("vmap")
    shapes = set()
    spy = {"adjust_loss": lambda self, step, loss: shapes.add(step.features.shape[1]) or loss}
    train(trainer, make_hook(feature_layer="0", **spy))
    assert shapes == {6}
