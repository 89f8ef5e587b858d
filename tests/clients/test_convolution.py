"""The kernels for convolutional networks agree with the sequential kernel, which equals a torch.optim loop."""

from __future__ import annotations

import threading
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
from fedsim.clients.kernels.convnets import convolution, winograd
from fedsim.clients.kernels.convnets.conv_layers import ForwardBackwardState, WinogradConvolution, to_channels_last
from fedsim.clients.kernels.convnets.convnet_tracing import trace_module_into_layer_sequence
from fedsim.clients.training import Trainer
from fedsim.core import Examples, LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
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


@pytest.fixture(params=[None, 1], ids=["in lanes", "one at a time"])
def work(request):
    return replace(WORK, lane_bytes=request.param)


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


@pytest.mark.parametrize(
    ("model", "shape", "forms"),
    [
        (LeNet(), (1, 28, 28), {"WindowConvolution"}),
        (LeNet(padded=False), (3, 19, 17), {"StripConvolution", "WindowConvolution"}),
        (LeNet(), (3, 15, 18), {"StripConvolution", "WindowConvolution"}),
        (Cnn(channels=(14,), kernel=5, dense=()), (3, 9, 8), {"PooledConvolution"}),
        (Cnn(dense=(8,)), (3, 20, 20), {"PooledConvolution"}),
        (Cnn(channels=(32, 64), kernel=5, dense=()), (1, 28, 28), {"PooledConvolution"}),
    ],
)
@pytest.mark.slow
def test_built_in_chains_agree_with_the_sequential_kernel(model, shape, forms, monkeypatch):
    data = ragged(shape, COUNTS)
    trainer = compare(model, "convolution", data=data)
    names = {type(layer).__name__ for layer in trainer.kernel_choice.chain.layers}
    assert names & {"Convolution", "PooledConvolution", "StripConvolution", "WindowConvolution"} == forms
    monkeypatch.setattr(convolution, "EVALUATION_PASS_SIZE", 1)
    compare_evaluation(model, trainer, data)


def test_strips_train_in_lanes_and_one_at_a_time(work):
    trainer = compare(LeNet(), "convolution", work, ragged((3, 16, 17), COUNTS))
    assert type(trainer.kernel_choice.chain.layers[0]).__name__ == "StripConvolution"
    assert trainer.kernel_choice.is_sequential == (work.lane_bytes == 1)


@pytest.mark.parametrize("name", ["Tutorial", "Dropping", "classic", "unusual", "deep"])
@pytest.mark.slow
def test_custom_chains_agree_with_the_sequential_kernel(name):
    model = load_model(name)
    # The gradients of `unusual` are small, and its update must be far larger than the rounding of its weights.
    work = replace(WORK, lr=0.2) if name == "unusual" else WORK
    compare_evaluation(model, compare(model, "convolution", work), ragged(SHAPE, COUNTS))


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
def test_the_options_of_local_training_apply(options, work):
    compare(LeNet(), "convolution", replace(work, **options))


@pytest.mark.parametrize("field", ["shift", "start", "frozen"])
@pytest.mark.slow
def test_corrections_and_frozen_tensors_apply(field, work):
    start = Trainer(LeNet(), WORK, ragged(SHAPE, COUNTS), 7).create_initial_model()
    rows = np.random.default_rng(0).normal(0, 0.02, (len(CLIENTS), len(start))).astype(np.float32)
    value = {"shift": rows, "start": start + rows, "frozen": frozenset({0, 4})}[field]
    compare(LeNet(), "convolution", work, build_adjustments=lambda _: TrainingAdjustments(**{field: value}))


def test_another_loss_and_the_parts_of_a_large_batch(monkeypatch):
    data = with_targets(ragged(SHAPE, COUNTS), np.linspace(0, 1, COUNTS.sum(), dtype=np.float32))
    compare(LeNet(), "convolution", data=data, loss=Mse())
    for kernel in (sequential, convolution):
        monkeypatch.setattr(kernel, "MAX_EXAMPLES_PER_PASS", 3)
    compare(LeNet(), "convolution", data=data, loss=Mse())
    compare(LeNet(), "convolution", replace(WORK, lane_bytes=1))


@pytest.mark.parametrize(
    ("model", "kernel"), [(LeNet(), "convolution"), (Cnn(channels=(256, 256), dense=()), "convolution")]
)
def test_an_empty_background_passes_no_gradient(model, kernel):
    # With biases of zero, the background lies exactly on the corner of each ReLU, and its pooling windows are tied.
    data = ragged((1, 16, 16), COUNTS)
    x = np.zeros_like(data.x)
    x[..., 3:8, 5:8] = data.x[..., 3:8, 5:8]
    compare(model, kernel, replace(WORK, local_steps=1), replace(data, x=x))


def test_only_chains_with_few_channels_train_in_lanes():
    def choose_lane(model, **options):
        trainer = Trainer(model, replace(WORK, **options), ragged((1, 28, 28), COUNTS), 7)
        assert trainer.kernel_choice.kernel == "convolution"
        return trainer.kernel_choice.lane_size

    assert choose_lane(LeNet(), batch_size=10) > choose_lane(LeNet(), batch_size=64) > 1
    assert choose_lane(LeNet(), lane=3) == 3
    assert choose_lane(LeNet(), batch_size=512) == choose_lane(Cnn()) == 1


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
    assert trainer.kernel_choice.tuning == (tuning and convolution.ConvolutionSpeedups(*tuning))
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

    assert (trace_module_into_layer_sequence(Net(), SHAPE) is None) == (effect is not None)


@pytest.mark.parametrize(
    ("channels", "side", "stride", "dilation", "safe"),
    [(4, 1, 2, 1, False), (4, 1, (1, 2), 1, False), (16, 3, 2, 2, False), (4, 1, 1, 1, True), (16, 1, 2, 1, True)],
)
def test_layers_that_crash_pytorch_avoid_channels_last(channels, side, stride, dilation, safe):
    module = nn.Sequential(nn.Conv2d(channels, 3, side, stride, dilation=dilation), nn.Flatten())
    shape = channels, 8, 8
    assert (
        (trace_module_into_layer_sequence(module, shape) is not None)
        == convolution.find_convolution_speedups(module, shape).channels_last
        == safe
    )


@pytest.mark.parametrize("stride", [1, 2])
def test_functional_calls_that_crash_pytorch_avoid_channels_last(stride):
    class Shortcut(nn.Conv2d):
        def forward(self, x):
            return nn.functional.conv2d(x, self.weight, stride=stride).flatten(1)

    assert convolution.find_convolution_speedups(Shortcut(4, 3, 1), (4, 8, 8)).channels_last == (stride == 1)


@pytest.mark.full
def test_resnet_agrees_with_the_sequential_kernel():
    data = ragged((3, 16, 16), COUNTS)
    trainer = compare(ResNet18(), "tuned_sequential", replace(WORK, local_steps=1), data)
    assert trainer.kernel_choice.tuning == convolution.ConvolutionSpeedups(channels_last=False, winograd=True)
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
    with torch.no_grad():
        state = ForwardBackwardState([weight])
        y, backward = WinogradConvolution(0)(x, state)
        torch.testing.assert_close((y, backward(error), state.gradients[0]), expected, rtol=0, atol=3e-4)
    assert len(calls) == (2 if examples == 16 else 0)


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
