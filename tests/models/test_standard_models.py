"""ResNet-18, ResNet-20, VGG-11 and MobileNetV2, against their published sizes and a plain PyTorch loop."""

import copy

import numpy as np
import pytest
import torch
import yaml

import fedsim
from fedsim.cli.scenario.new import Template, new
from fedsim.clients.kernels.convnets.tuned_sequential import ConvolutionSpeedups
from fedsim.core import ScenarioError
from fedsim.engine.experiment.build_from_scenario import build_experiment
from fedsim.models import get_catalog
from fedsim.scenario import from_dict, load
from tests.data.conftest import cifar_bytes

SIZES = {"resnet18": 11_173_962, "resnet20": 269_722, "vgg11": 9_231_114, "mobilenet_v2": 2_236_682}
NO_SPEEDUPS = ConvolutionSpeedups(channels_last=False, winograd=False)


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


@pytest.mark.parametrize("norm", ["batch", "group"])
@pytest.mark.parametrize("name", SIZES)
def test_the_number_of_parameters(name, norm):
    with torch.device("meta"):
        module = get_catalog()[name](norm=norm).build_module((3, 32, 32), 10)
    assert sum(tensor.numel() for tensor in module.parameters()) == SIZES[name]
    assert bool(list(module.buffers())) == (norm == "batch")


def scenario(tmp_path, model, side=8):
    x = np.random.default_rng(0).normal(size=(10, 3, side, side)).astype(np.float32)
    y = np.arange(10) % 3
    np.savez(tmp_path / "data.npz", x=x, y=y, client=np.arange(10) // 6, x_test=x[:4], y_test=y[:4])
    return {
        "name": "standard",
        "rounds": 1,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
        "model": model,
        "client": {"kernel": "torch", "local_epochs": 1, "batch_size": 6, "lr": 0.01},
        "engine": {"kind": "serial"},
    }


def train_one_round(start, x, y, weights, speedups):
    """Return the weighted mean of two clients' models after one step of SGD."""
    mean = {}
    for rows, weight in zip((slice(6), slice(6, 10)), weights, strict=True):
        module = copy.deepcopy(start).train()
        with speedups.winograd_context():
            torch.nn.functional.cross_entropy(module(speedups.convert_memory_format(x[rows])), y[rows]).backward()
        torch.optim.SGD(module.parameters(), lr=0.01).step()
        for key, tensor in module.state_dict().items():
            mean[key] = mean.get(key, 0) + weight * tensor.numpy()
    return mean


@pytest.mark.parametrize(
    ("name", "norm"),
    [
        ("resnet20", "batch"),
        full("resnet20", "group"),
        *(full(name, norm) for name in ("resnet18", "vgg11", "mobilenet_v2") for norm in ("batch", "group")),
    ],
)
@pytest.mark.slow
def test_a_round_equals_a_plain_loop(name, norm, tmp_path):
    keys = scenario(tmp_path, {"name": name, "norm": norm}, side=8 if name == "resnet20" else 16)
    experiment = build_experiment(from_dict(keys))
    start, file = experiment.trainer.create_module(), np.load(tmp_path / "data.npz")
    x, y = torch.tensor(file["x"]), torch.tensor(file["y"])
    weights, choice = experiment.population.weights, experiment.trainer.kernel_choice
    assert norm == "group" or choice.kernel == "tuned_sequential"
    saved = dict(np.load(fedsim.run(keys, out=tmp_path / "run").folder / "params.npz"))
    before = {key: tensor.numpy() for key, tensor in start.state_dict().items()}

    # With the same convolution algorithms, only the rounding of the deltas and of their mean differs.
    expected = train_one_round(start, x, y, weights, choice.tuning or NO_SPEEDUPS)
    assert set(saved) == set(expected)
    for key, value in expected.items():
        rounding = 2 * np.finfo(np.float32).eps * max(np.abs(value).max(), np.abs(before[key]).max())
        np.testing.assert_allclose(saved[key], value, rtol=0, atol=rounding, err_msg=key)

    # Other algorithms can switch a ReLU whose input is nearly 0. That changes the gradients below it by up to 1%, but
    # neither the last layer nor the buffers.
    expected = train_one_round(start, x, y, weights, NO_SPEEDUPS)
    buffers = [key for key, _ in start.named_buffers()]
    for names, tolerance in ((buffers, 1e-4), (["output.weight", "output.bias"], 1e-3)):
        error = sum(((saved[key] - expected[key]) ** 2).sum() for key in names)
        change = sum(((expected[key] - before[key]) ** 2).sum() for key in names)
        assert error <= tolerance**2 * change


@pytest.mark.parametrize("channels_last", [False, True])
def test_the_speedups_give_a_wide_layer_the_gradients_of_float64(channels_last):
    generator = torch.Generator().manual_seed(0)
    shapes = (3, 256, 4, 4), (256, 256, 3, 3), (256,), (3, 256, 4, 4)
    *inputs, error = (torch.randn(shape, generator=generator) for shape in shapes)

    def differentiate(speedups, dtype):
        x, weight, bias = (tensor.to(dtype, copy=True).requires_grad_() for tensor in inputs)
        with speedups.winograd_context():
            output = torch.conv2d(speedups.convert_memory_format(x), weight, bias, (1, 1), (1, 1), (1, 1), 1)
        assert (output.grad_fn.name() == "ConvolutionBackward0") != speedups.winograd
        return output, *torch.autograd.grad(output, (x, weight, bias), error.to(dtype))

    fast = differentiate(ConvolutionSpeedups(channels_last, winograd=True), torch.float32)
    for found, exact in zip(fast, differentiate(NO_SPEEDUPS, torch.float64), strict=True):
        assert (found - exact).abs().max() <= 1e-5 * exact.abs().max()


@pytest.mark.parametrize(
    ("options", "key"),
    [({"groups": 2}, "groups"), ({"norm": "group", "buffers": "local"}, "buffers"), ({"norm": "layer"}, "norm")],
)
def test_an_option_that_cannot_apply_is_rejected(options, key, tmp_path):
    with pytest.raises(ScenarioError, match=rf"model\.{key}:"):
        from_dict(scenario(tmp_path, {"name": "resnet20", **options}))


def write_template(folder):
    generator = np.random.default_rng(0)
    for name in (*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"):
        images = generator.integers(0, 256, (10, 3, 32, 32), np.uint8)
        (folder / f"{name}.bin").write_bytes(cifar_bytes(images, np.arange(10)[:, None]))
    new("paper", str(folder / "paper.yaml"), Template.CIFAR10)
    return folder / "paper.yaml"


def test_new_writes_the_usual_cifar_10_scenario(tmp_path):
    file = write_template(tmp_path)
    file.write_text(file.read_text().replace("# compare:", "compare:"))
    loaded = load(file, ["data.path=."])
    assert (loaded.model.name, loaded.model.norm, loaded.data.partition.capped) == ("resnet18", "batch", True)
    assert len(yaml.safe_load(file.read_text())["compare"]) == 6


@pytest.mark.full
def test_the_cifar_10_scenario_trains(tmp_path):
    smaller = ["data.path=.", "data.clients=4", "participation.size=1", "rounds=1", "client.local_epochs=1"]
    assert fedsim.run(load(write_template(tmp_path), smaller), out=tmp_path / "run").status == "completed"
