"""The tuned kernel for convolutional networks agrees with the sequential kernel, which equals a torch.optim loop."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedsim.api import read
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels import sequential
from fedsim.clients.kernels.convnets import tuned_sequential, winograd
from fedsim.clients.kernels.convnets.channels_last import to_channels_last
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.clients.training import Trainer
from fedsim.core import Examples, LocalTrainingConfig
from fedsim.models.cnn import Cnn
from fedsim.models.lenet import LeNet
from fedsim.models.modules.fx_tracing import trace
from fedsim.models.resnet18_gn import ResNet18
from fedsim.task.losses.mse import Mse
from tests.clients.fakes import collect, ragged, with_targets
from tests.clients.test_kernels import assert_close

NETS = Path(__file__).with_name("conv_nets.py")
SHAPE = (2, 16, 16)
COUNTS = np.array([5, 0, 1, 8])
CLIENTS = np.arange(len(COUNTS))
WORK = LocalTrainingConfig(kernel="torch", batch_size=4, lr=0.02)


def load_model(name, **options):
    scenario = {
        "name": "nets",
        "rounds": 1,
        "data": {"dataset": "digits", "clients": 2},
        "model": {"name": f"{NETS}:{name}", **options},
    }
    return read(scenario | {"participation": {"kind": "full"}, "strategy": {"name": "fedavg"}}, {}).model


def compare(model, kernel, work=WORK, data=None, loss=None, **inputs):
    """Assert that `kernel` is chosen and that it trains as the sequential kernel does. Return its trainer."""
    data = ragged(SHAPE, COUNTS) if data is None else data
    tuned, plain = (Trainer(model, one, data, 7, loss=loss) for one in (work, replace(work, lane=1)))
    assert (tuned.kernel_choice.kernel, plain.kernel_choice.kernel) == (kernel, "sequential")
    assert_close(collect(tuned, CLIENTS, **inputs), collect(plain, CLIENTS, **inputs))
    return tuned


def compare_evaluation(model, trainer, data):
    x, y = data.x[:13], data.y[:13]
    data = replace(data, test=Examples(x, y))
    tuned, plain = (Evaluator(model, data, kernel=kernel) for kernel in (trainer.kernel_choice.kernel, "sequential"))
    assert tuned.evaluate(trainer.create_initial_model()) == pytest.approx(
        plain.evaluate(trainer.create_initial_model()), rel=1e-5
    )


@pytest.mark.parametrize(("model", "shape"), [(LeNet(), (1, 28, 28)), (Cnn(dense=(8,)), (3, 20, 20))])
@pytest.mark.slow
def test_built_in_models_agree_with_the_sequential_kernel(model, shape):
    data = ragged(shape, COUNTS)
    compare_evaluation(model, compare(model, "tuned_sequential", data=data), data)


@pytest.mark.parametrize("name", ["Tutorial", "Dropping", "classic", "unusual", "deep"])
@pytest.mark.slow
def test_custom_models_agree_with_the_sequential_kernel(name):
    model = load_model(name)
    # The gradients of `unusual` are small, and its update must be far larger than the rounding of its weights.
    work = replace(WORK, lr=0.2) if name == "unusual" else WORK
    compare_evaluation(model, compare(model, "tuned_sequential", work), ragged(SHAPE, COUNTS))


@pytest.mark.parametrize(
    "options",
    [
        {"momentum": 0.9, "weight_decay": 0.01, "proximal_mu": 0.3, "local_epochs": 2},
        {"optimizer": "adam", "eps": 0.1},
        {"clip_norm": 1.0, "clip_update": 0.02},
        {"augment": ("crop", "flip")},
    ],
)
@pytest.mark.slow
def test_the_options_of_local_training_apply(options):
    compare(LeNet(), "tuned_sequential", replace(WORK, **options))


def test_another_loss_and_the_parts_of_a_large_batch(monkeypatch):
    data = with_targets(ragged(SHAPE, COUNTS), np.linspace(0, 1, COUNTS.sum(), dtype=np.float32))
    compare(LeNet(), "tuned_sequential", data=data, loss=Mse())
    monkeypatch.setattr(sequential, "MAX_EXAMPLES_PER_PASS", 3)
    compare(LeNet(), "tuned_sequential", data=data, loss=Mse())


@pytest.mark.parametrize("model", [LeNet(), Cnn(channels=(256, 256), dense=())])
def test_an_empty_background_passes_no_gradient(model):
    # With biases of zero, the background lies exactly on the corner of each ReLU, and its pooling windows are tied.
    data = ragged((1, 16, 16), COUNTS)
    x = np.zeros_like(data.x)
    x[..., 3:8, 5:8] = data.x[..., 3:8, 5:8]
    compare(model, "tuned_sequential", replace(WORK, local_steps=1), replace(data, x=x))


def test_a_result_does_not_depend_on_the_clients_before_it():
    trainer = Trainer(load_model("Dropping"), WORK, ragged(SHAPE, COUNTS), 7)
    assert np.array_equal(collect(trainer, CLIENTS).deltas[-1], collect(trainer, CLIENTS[-1:]).deltas[0])


@pytest.mark.parametrize(
    ("name", "options", "tuning"),
    [
        ("Residual", {}, (True, False)),
        ("Residual", {"width": 256}, (True, True)),
        ("Viewing", {"width": 256}, (True, True, True)),
        ("Masking", {}, (True, False, True)),
        ("ViewingInEval", {}, (True, False)),
        ("frozen", {}, (True, False)),
        *((name, {}, (True, False, True)) for name in ("Tossing", "ScalingByBatch", "hooked")),
        ("Aliasing", {}, None),
    ],
)
@pytest.mark.slow
def test_other_modules_are_tuned_only_where_that_is_safe(name, options, tuning):
    model = load_model(name, **options)
    trainer = compare(model, "sequential" if tuning is None else "tuned_sequential", replace(WORK, local_steps=1))
    assert trainer.kernel_choice.tuning == (tuning and tuned_sequential.ConvolutionSpeedups(*tuning))
    compare_evaluation(model, trainer, ragged(SHAPE, COUNTS))


@pytest.mark.parametrize("effect", [None, "count", "clamp", "softmax over the batch"])
def test_tracing_rejects_a_module_with_a_hidden_side_effect(effect):
    # None of these effects changes the output for the first batch, so comparing outputs cannot reveal them.
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Conv2d(2, 3, 16), nn.Flatten())
            self.register_buffer("batches", torch.zeros(()))

        def forward(self, x):
            if effect == "count":
                self.batches += 1
            if effect == "clamp":
                for weight in self.parameters():
                    weight.data.clamp_(-5, 5)
            return functional.softmax(self.layers(x), -2 if effect == "softmax over the batch" else -1)

    with pytest.raises(UnsupportedError) if effect else nullcontext():
        trace_table(Net(), SHAPE)


@pytest.mark.parametrize(
    ("channels", "side", "stride", "dilation", "safe"),
    [(4, 1, 2, 1, False), (4, 1, (1, 2), 1, False), (16, 3, 2, 2, False), (4, 1, 1, 1, True), (16, 1, 2, 1, True)],
)
def test_layers_that_crash_pytorch_avoid_channels_last(channels, side, stride, dilation, safe):
    module = nn.Sequential(nn.Conv2d(channels, 3, side, stride, dilation=dilation), nn.Flatten())
    shape = channels, 8, 8
    assert tuned_sequential.find_convolution_speedups(module, shape).channels_last == safe


@pytest.mark.parametrize("stride", [1, 2])
def test_functional_calls_that_crash_pytorch_avoid_channels_last(stride):
    class Shortcut(nn.Conv2d):
        def forward(self, x):
            return nn.functional.conv2d(x, self.weight, stride=stride).flatten(1)

    assert tuned_sequential.find_convolution_speedups(Shortcut(4, 3, 1), (4, 8, 8)).channels_last == (stride == 1)


@pytest.mark.full
def test_resnet_agrees_with_the_sequential_kernel():
    data = ragged((3, 16, 16), COUNTS)
    trainer = compare(ResNet18(), "tuned_sequential", replace(WORK, local_steps=1), data)
    assert trainer.kernel_choice.tuning == tuned_sequential.ConvolutionSpeedups(channels_last=False, winograd=True)
    compare_evaluation(ResNet18(), trainer, data)


@pytest.mark.parametrize("order", [torch.contiguous_format, torch.channels_last])
def test_winograd_equals_the_direct_convolution(order, monkeypatch):
    monkeypatch.setattr(winograd, "_TILE_BYTES", 2 * 16 * 3 * 4 * 6)  # two examples at once
    stream = torch.Generator().manual_seed(0)
    x, weight, error = (torch.randn(shape, generator=stream) for shape in ((5, 3, 4, 6), (7, 3, 3, 3), (5, 7, 4, 6)))
    x = x.to(memory_format=order)
    y, backward = torch.func.vjp(lambda x, weight: functional.conv2d(x, weight, padding=1), x, weight)
    torch.testing.assert_close(winograd.convolve(x, weight), y, check_stride=True)
    torch.testing.assert_close(winograd.compute_gradients(error, x, weight), backward(error))


@pytest.mark.parametrize("examples", [7, 16])
def test_wide_layers_agree_with_autograd_on_small_and_large_batches(examples, monkeypatch):
    calls, convolve = [], winograd.convolve
    monkeypatch.setattr(winograd, "convolve", lambda *arguments: calls.append(1) or convolve(*arguments))
    stream = torch.Generator().manual_seed(0)
    shapes = (examples, 256, 2, 2), (256, 256, 3, 3), (examples, 256, 2, 2)
    x, weight, error = (torch.randn(shape, generator=stream).requires_grad_() for shape in shapes)
    y = functional.conv2d(x, weight, padding=1)
    expected = y, *torch.autograd.grad(y, (x, weight), error)
    with winograd.WinogradMode(skips_small_batches=True):
        y = torch.conv2d(to_channels_last(x), weight, None, (1, 1), (1, 1), (1, 1), 1)
    torch.testing.assert_close((y, *torch.autograd.grad(y, (x, weight), error)), expected, rtol=0, atol=3e-4)
    assert len(calls) == (1 if examples == 16 else 0)


def test_tracing_lets_other_threads_call_their_modules():
    other, results = nn.Linear(2, 3), []

    class Waiting(nn.Module):
        def forward(self, x):
            thread = threading.Thread(target=lambda: results.append(other(torch.ones(1, 2))))
            thread.start()
            thread.join()
            return x

    trace(Waiting())
    assert [result.shape for result in results] == [(1, 3)]
