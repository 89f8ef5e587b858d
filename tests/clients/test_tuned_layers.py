"""Networks with batch normalization agree with autograd: outputs, gradients and running statistics."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.clients.kernels.convnets.folded_module import fold_module
from fedsim.clients.kernels.convnets.tuned_sequential import choose_evaluation_forward_fn
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.clients.training import Trainer
from fedsim.models.mobilenet_v2 import MobileNetV2
from tests.clients import conv_nets
from tests.clients.fakes import ragged
from tests.clients.test_convolution import CLIENTS, COUNTS, SHAPE, WORK, load_model

CHAINS = ["Normalized", "Functional", "normalized_unusually", "normalized_windows"]


def build(name):
    torch.manual_seed(0)
    return getattr(conv_nets, name)(4)


@torch.no_grad()
def randomize(module):
    """Give the normalizations scales of both signs, and statistics that differ from the initial ones."""
    for weight in module.parameters():
        if weight.ndim == 1:
            weight.normal_()
    for buffer in module.buffers():
        buffer.uniform_(0.5, 2.0) if buffer.is_floating_point() else buffer.fill_(2)


def assert_near(found, expected, floor=0.0):
    assert found.shape == expected.shape
    assert (found - expected).abs().max() <= 2e-5 * max(expected.abs().max(), floor)


@pytest.mark.parametrize("name", [*CHAINS, "Residual", "Viewing", "Reusing"])
def test_evaluation_reads_the_current_model_and_changes_nothing(name):
    module = build(name).eval()
    forward = choose_evaluation_forward_fn(module, "tuned_sequential", SHAPE)
    assert forward is not module
    assert name in CHAINS or fold_module(module, SHAPE) is not module
    for _ in range(2):
        randomize(module)
        exact, x = deepcopy(module).double(), torch.randn(70, *SHAPE)
        with torch.no_grad():
            assert_near(forward(x.clone()), exact(x.double()))
        torch.testing.assert_close(module.state_dict(), exact.state_dict(), rtol=0, atol=0, check_dtype=False)


def test_evaluation_folds_the_normalizations_that_follow_a_convolution():
    assert len(fold_module(build("Reusing").eval(), SHAPE).__self__.norms) == 2


@pytest.mark.parametrize(
    ("name", "buffers"),
    [("Normalized", "average"), ("Normalized", "frozen"), ("Normalized", "local"), ("normalized_windows", "average")],
)
@pytest.mark.slow
def test_clients_train_as_with_the_sequential_kernel(name, buffers):
    # Two clients end with a batch of one example.
    model, data, work = load_model(name, buffers=buffers), ragged(SHAPE, COUNTS), replace(WORK, momentum=0.9)
    trainers = [Trainer(model, one, data, 7) for one in (work, replace(work, lane=1))]
    assert [trainer.kernel_choice.kernel for trainer in trainers] == ["tuned_sequential", "sequential"]
    tuned, plain = (trainer.kernel.train(trainer.create_initial_model(), CLIENTS, 2) for trainer in trainers)
    np.testing.assert_allclose(tuned.deltas, plain.deltas, rtol=0, atol=1e-5 * np.abs(plain.deltas).max())
    np.testing.assert_allclose(tuned.buffers, plain.buffers, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(tuned.losses, plain.losses, rtol=1e-5)
    assert tuned.buffers.size or buffers == "frozen"


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 2])
def test_the_rounding_of_a_deep_network_does_not_cost_it_the_tuned_kernel(seed):
    trainer = Trainer(MobileNetV2(), WORK, ragged((3, 32, 32)), seed)
    assert trainer.kernel_choice.kernel == "tuned_sequential"


def test_tracing_rejects_a_norm_that_counts_in_its_own_code():
    class Counting(conv_nets.Functional):
        def forward(self, x):
            self.mean.add_(1)
            return super().forward(x)

    with pytest.raises(UnsupportedError):
        trace_table(Counting(4), SHAPE)


def test_tracing_follows_len_only_into_a_reshape():
    class Scaling(conv_nets.Normalized):
        def forward(self, x):
            return super().forward(x) / len(x)

    with pytest.raises(UnsupportedError):
        trace_table(Scaling(4), SHAPE)
    assert "len" not in {*globals(), *vars(conv_nets)}


@pytest.mark.parametrize("axes", [(0, 2), -4])
def test_tracing_rejects_a_mean_over_the_examples(axes):
    class Averaging(nn.Conv2d):
        def forward(self, x):
            return super().forward(x).mean(axes).flatten(1)

    # The trial batch has as many examples as the result has rows.
    with pytest.raises(UnsupportedError):
        trace_table(Averaging(2, 3, 3), SHAPE)
