"""Built-in models accept their input shapes, reject other shapes, and change no global state."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from fedsim.core import ScenarioError
from fedsim.models import Model, get_catalog
from fedsim.models.cnn import Cnn
from fedsim.models.lenet import LeNet
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.modules.pooling import pool_and_relu
from fedsim.models.point import Point
from fedsim.models.resnet18_gn import ResNet18

MCMAHAN = Cnn(channels=(32, 64), kernel=5, dense=(512,))


@pytest.mark.parametrize(
    ("config", "shape", "size"),
    [
        (Linear(), (60,), 610),
        (Linear(), (1, 8, 8), 650),
        (Mlp(hidden=(200,)), (784,), 159_010),
        (Mlp(hidden=()), (5,), 60),
        (LeNet(), (1, 28, 28), 61_706),
        (Cnn(), (3, 32, 32), 551_786),
        (Cnn(), (1, 8, 8), 59_690),
        (MCMAHAN, (1, 28, 28), 1_663_370),
        (ResNet18(), (3, 8, 8), 11_173_962),
    ],
    ids=str,
)
def test_a_model_has_the_published_number_of_parameters_and_one_logit_per_class(
    config: Model, shape: tuple[int, ...], size: int
) -> None:
    module = build_model(config, shape, 10)
    assert build_parameter_layout(module).size == size
    assert module(torch.zeros(3, *shape)).shape == (3, 10)


@pytest.mark.parametrize("config", [Linear(), LeNet(), Cnn(), ResNet18()], ids=lambda config: config.name)
def test_building_a_model_leaves_the_global_generator_alone(config: Model) -> None:
    before = torch.get_rng_state()
    build_model(config, (1, 16, 16), 10)
    assert torch.equal(torch.get_rng_state(), before)


def test_a_built_model_is_zero_until_parameters_are_loaded() -> None:
    assert all((parameter == 0).all() for parameter in build_model(Cnn(), (1, 8, 8), 10).parameters())


@pytest.mark.parametrize(
    ("config", "shape", "message"),
    [
        (LeNet(), (1, 8, 8), "model.name: lenet .*12x12.*8x8"),
        (Cnn(), (3, 3, 8), "model.name: cnn .*4x4.*3x8"),
        (Cnn(), (60,), r"model.name: cnn .*\(60,\)"),
        (ResNet18(), (28, 28), r"model.name: .*\(28, 28\)"),
        (Point(init=(1.0, 2.0)), (3,), r"model.init: .*\b2\b.*\(3,\)"),
    ],
    ids=["lenet", "cnn", "flat", "no channels", "point"],
)
def test_a_shape_that_a_model_cannot_take_is_rejected(config: Model, shape: tuple[int, ...], message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        build_model(config, shape, 10)


def test_buffers_follow_parameters_unless_frozen() -> None:
    module = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    found = build_parameter_layout(module)
    assert (found.size, found.num_param_and_buffer_elements, found.nbytes) == (
        2 * 3 + 3 + 6,
        15 + 3 + 3 + 1,
        4 * 15 + 4 * 6 + 8,
    )
    assert found.buffers.names == ("1.running_mean", "1.running_var", "1.num_batches_tracked")
    assert build_parameter_layout(module, "local").nbytes == 4 * 15
    assert build_parameter_layout(module, "frozen").num_param_and_buffer_elements == 15


def test_pooling_with_channels_last_equals_the_usual_relu_and_pooling() -> None:
    images = torch.randn(2, 3, 7, 9, generator=torch.Generator().manual_seed(0)).requires_grad_()
    usual, ours = torch.nn.functional.max_pool2d(images.relu(), 2), pool_and_relu(images)
    assert torch.equal(ours, usual)
    (gradient,) = torch.autograd.grad(ours.square().sum(), images)
    assert torch.equal(gradient, torch.autograd.grad(usual.square().sum(), images)[0])


def test_every_model_is_listed_by_name_and_has_a_docstring() -> None:
    for word, config in get_catalog().items():
        assert config.__dataclass_fields__["name"].default == word
        assert config.__doc__ is not None
        assert config.__doc__.splitlines()[0].endswith(".")


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (Cnn(kernel=4), "kernel"),
        (ResNet18(groups=3), "groups"),
        (Point(init=((1.0,), (1.0, 2.0))), "init"),
        (Point(init=((),)), "init"),
        (Point(init=(float("nan"),)), "init"),
    ],
    ids=str,
)
def test_invalid_options_are_reported_at_their_key(config: Cnn | ResNet18 | Point, key: str) -> None:
    assert [found for found, _ in config.find_problems()] == [key]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.full if name.startswith(("resnet18", "vgg", "mobilenet")) else ())
        for name in get_catalog()
        if name != "huggingface"
    ],
)
def test_a_built_in_model_survives_torch_save(name, tmp_path):
    config = Point(init=(0.0,) * 5) if name == "point" else get_catalog()[name]()
    generator = torch.Generator().manual_seed(0)
    x = torch.rand((2, 3, 32, 32) if config.is_convolutional else (2, 5), generator=generator)
    has_tokens = config.takes_token_ids or name in ("gru", "lstm")
    if has_tokens:
        x = (4 * x).long()
    module = build_model(config, tuple(x.shape[1:]), 4, tokens=has_tokens).eval()
    for parameter in module.parameters():
        nn.init.uniform_(parameter, -0.1, 0.1, generator)
    torch.save(module, tmp_path / "model.pt")
    assert torch.equal(torch.load(tmp_path / "model.pt", weights_only=False)(x), module(x))
    (tmp_path / "model.pt").unlink()


@pytest.mark.slow
@pytest.mark.full
def test_the_exported_embedding_gru_takes_any_batch_size():
    module = build_model(get_catalog()["embedding-gru"](), (3,), 15, tokens=True).eval()
    x = torch.arange(15).reshape(5, 3)
    program = torch.export.export(module, (x[:2].clone(),), dynamic_shapes=({0: torch.export.Dim("batch")},))
    assert torch.equal(program.module()(x), module(x))
