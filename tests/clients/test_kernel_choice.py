"""On a CPU, `vmap` runs only where it beats a plain loop, and more MLPs use the hand-written kernel."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedsim.clients.kernels.kernel_selection import MIN_CPU_VMAP_CLIENTS
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.plugin import CustomLoss
from tests.clients.fakes import collect, ragged
from tests.clients.test_own_modules import EVERYONE, Written

pytestmark = pytest.mark.slow

WORK = LocalTrainingConfig(kernel="torch", batch_size=4, lr=0.1, local_epochs=1, momentum=0.9, weight_decay=0.01)


def mlp(*last, hidden=8, activation=nn.ReLU):
    return Written(make=lambda f, c: nn.Sequential(nn.Linear(f, hidden), activation(), nn.Linear(hidden, c), *last))


class Recurrent(nn.Module):
    def __init__(self, features, classes):
        super().__init__()
        self.lstm = nn.LSTM(1, classes, batch_first=True)

    def forward(self, x):
        return self.lstm(x[..., None])[0][:, -1]


def custom(function):
    methods = {"call": staticmethod(function), "compute_per_example": staticmethod(function)}
    return type("UserLoss", (CustomLoss,), methods)(kind="user")


def build(model, loss=None, **options):
    return Trainer(model, replace(WORK, **options), ragged((6,)), seed=7, loss=loss)


def assert_equals_plain_loop(model, loss=None):
    fast, plain = (collect(build(model, loss, lane=lane), EVERYONE) for lane in ("auto", 1))
    np.testing.assert_allclose(fast.deltas, plain.deltas, atol=1e-6)
    np.testing.assert_allclose(fast.losses, plain.losses, atol=1e-6)


@pytest.mark.parametrize(
    ("model", "options", "kernel"),
    [
        (mlp(activation=nn.Softsign), {}, "vmap"),
        (mlp(activation=nn.Softsign), {"lane_bytes": 1}, "sequential"),
        (mlp(activation=nn.Softsign, hidden=12_000), {}, "sequential"),
        (Written(make=Recurrent), {}, "sequential"),
        (Written(make=Recurrent), {"lane": 3}, "vmap"),
        (mlp(nn.LogSoftmax(1)), {}, "dense"),
        (mlp(activation=nn.Tanh), {}, "dense"),
    ],
    ids=["small", "lane of one", "large", "lstm", "explicit lane", "log_softmax", "tanh"],
)
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_the_choice_of_a_kernel(model, options, kernel):
    assert build(model, **options).kernel_choice.kernel == kernel


def test_vmap_runs_only_in_steps_with_enough_clients():
    model = mlp(activation=nn.Softsign)
    trainer, counts = build(model), []
    stepper = trainer.kernel.stepper
    compute = stepper.compute_gradients
    stepper.compute_gradients = lambda weights, x, *rest: counts.append(len(x)) or compute(weights, x, *rest)
    steps = collect(trainer, EVERYONE).steps
    assert counts == [MIN_CPU_VMAP_CLIENTS] * steps.min()
    assert steps.max() > steps.min()
    assert_equals_plain_loop(model)


@pytest.mark.parametrize(
    ("last", "loss", "kernel"),
    [
        ([nn.LogSoftmax(1)], CrossEntropy(), "dense"),
        ([nn.LogSoftmax(-1)], custom(nn.NLLLoss(reduction="none")), "dense"),
        ([], custom(lambda output, y: functional.cross_entropy(output, y, reduction="none")), "dense"),
        ([], custom(nn.NLLLoss(reduction="none")), "vmap"),
        ([nn.Softmax(1)], CrossEntropy(), "vmap"),
        ([nn.LogSoftmax(0)], CrossEntropy(), "sequential"),
        ([nn.LogSoftmax(1)], custom(nn.NLLLoss(torch.tensor([1.0, 1, 1, 2]), reduction="none")), "vmap"),
        ([], custom(nn.CrossEntropyLoss(reduction="none", label_smoothing=1e-4)), "vmap"),
        ([], custom(lambda output, y: functional.cross_entropy(output, y, reduction="none").clamp(max=9)), "vmap"),
    ],
)
def test_an_mlp_uses_dense_only_if_its_loss_is_the_cross_entropy_of_its_logits(last, loss, kernel):
    assert build(mlp(*last), loss).kernel_choice.kernel == kernel
    assert_equals_plain_loop(mlp(*last), loss)


class WithFunctions(nn.Module):
    def __init__(self, features, classes, variant=None):
        super().__init__()
        self.out, self.one, self.two = nn.Linear(6, classes), nn.Linear(features, 6), nn.Linear(6, 6, bias=False)
        self.variant = variant

    def forward(self, x):
        h = functional.leaky_relu(self.one(x.view(x.size(0), -1)), 0.2)
        if self.variant == "in place":
            h.clamp_(max=50)
        y = functional.gelu(self.two(h)).tanh()
        return functional.log_softmax(self.out(y + h if self.variant == "skip" else y), dim=1)


def with_all_layers(features, classes):
    activations = nn.GELU("tanh"), nn.SiLU(), nn.ELU(0.5), nn.Sigmoid(), nn.ReLU(inplace=True)
    hidden = [layer for activation in activations for layer in (nn.Linear(6, 6), activation)]
    return nn.Sequential(nn.LayerNorm(features), *hidden[:3], nn.LayerNorm(6, 0.1), *hidden[3:], nn.Linear(6, classes))


@pytest.mark.parametrize(
    ("make", "kernel"),
    [
        (with_all_layers, "dense"),
        (WithFunctions, "dense"),
        (partial(WithFunctions, variant="skip"), "vmap"),
        (partial(WithFunctions, variant="in place"), "vmap"),
    ],
    ids=["modules", "functions", "skip", "in place"],
)
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_the_dense_kernel_takes_only_sequences_of_its_layers(make, kernel):
    assert build(Written(make=make)).kernel_choice.kernel == kernel
    assert_equals_plain_loop(Written(make=make))


@pytest.mark.parametrize("has_shift", [False, True])
def test_plain_sgd_changes_each_layer_only_after_its_backward_pass(has_shift):
    model = Written(make=with_all_layers)
    dense, plain = (build(model, lane=lane, momentum=0.0, weight_decay=0.0) for lane in (7, 1))
    assert dense.kernel_choice.kernel == "dense"
    shift = np.random.default_rng(0).normal(size=(len(EVERYONE), dense.layout.size)).astype(np.float32)
    adjustments = TrainingAdjustments(shift=shift, decay=0.3) if has_shift else TrainingAdjustments()
    found, expected = (
        one.kernel.train(one.create_initial_model(), EVERYONE, 1, None, adjustments).deltas for one in (dense, plain)
    )
    np.testing.assert_allclose(found, expected, atol=1e-6)
