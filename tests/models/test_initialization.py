"""Initial parameters follow their distribution and depend only on the seed."""

from __future__ import annotations

from math import sqrt
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.core import Layout, ScenarioError
from fedsim.models import Model
from fedsim.models.cnn import Cnn
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.point import Point
from fedsim.models.resnet18_gn import ResNet18

LARGE = Mlp(hidden=(300, 100))


def tensors(config: Model, shape: tuple[int, ...] = (400,), seed: int = 1) -> dict[str, np.ndarray]:
    layout = build_parameter_layout(build_model(config, shape, 10))
    return layout.split_into_views(config.create_initial_parameters(layout, seed))


def test_glorot_weights_are_uniform_with_the_variance_of_the_paper_and_biases_zero() -> None:
    for name, values in tensors(LARGE).items():
        if name.endswith("bias"):
            assert not values.any()
        else:
            bound = sqrt(6 / sum(values.shape))
            assert abs(values).max() <= bound
            assert abs(values).max() > 0.99 * bound
            np.testing.assert_allclose(values.var(), 2 / sum(values.shape), rtol=6 / sqrt(values.size))
            assert abs(values.mean()) < 5 * bound / sqrt(3 * values.size)


def test_glorot_counts_the_kernel_of_a_convolution() -> None:
    kernel = tensors(Cnn(channels=(40, 50), kernel=5), (3, 16, 16))["convolutions.1.weight"]
    assert kernel.shape == (50, 40, 5, 5)
    np.testing.assert_allclose(kernel.var(), 2 / (25 * 90), rtol=0.03)


def test_the_torch_scheme_matches_pytorch_defaults() -> None:
    ours = tensors(Mlp(hidden=(300, 100), init="torch"))
    torch.manual_seed(0)
    theirs = dict(nn.Sequential(nn.Linear(400, 300), nn.Linear(300, 100)).named_parameters())
    for place in (0, 1):
        for role in ("weight", "bias"):
            mine, reference = ours[f"layers.{place}.{role}"], theirs[f"{place}.{role}"].detach().numpy()
            bound = 1 / sqrt((400, 300)[place])
            assert abs(mine).max() <= bound
            np.testing.assert_allclose(mine.std(), reference.std(), rtol=8 / sqrt(mine.size))


@pytest.mark.parametrize(("scheme", "variance"), [("kaiming", 2.0), ("caffe_xavier", 1.0)])
def test_fan_in_schemes_have_their_variance_and_zero_biases(scheme: Any, variance: float) -> None:
    dense = tensors(Mlp(hidden=(300, 100), init=scheme))
    kernel = tensors(Cnn(channels=(40, 50), kernel=5, init=scheme), (3, 16, 16))["convolutions.1.weight"]
    for values in (dense["layers.0.weight"], dense["layers.1.weight"], kernel):
        fan_in = values[0].size
        np.testing.assert_allclose(values.var(), variance / fan_in, rtol=8 / sqrt(values.size))
        assert abs(values.mean()) < 5 * sqrt(variance / fan_in / values.size)
        if scheme == "caffe_xavier":
            assert 0.99 * sqrt(3 / fan_in) < abs(values).max() <= sqrt(3 / fan_in)
        else:  # The kurtosis of a normal distribution is 3.
            np.testing.assert_allclose((values.astype(float) ** 4).mean() / values.var() ** 2, 3, rtol=0.1)
    assert not dense["layers.0.bias"].any()


def test_kaiming_hidden_uses_the_torch_scheme_for_the_last_layer() -> None:
    found, kaiming = (tensors(Mlp(hidden=(300, 100), init=scheme)) for scheme in ("kaiming_hidden", "kaiming"))
    assert [name for name in found if (found[name] != kaiming[name]).any()] == ["layers.2.weight", "layers.2.bias"]
    assert 0.09 < abs(found["layers.2.weight"]).max() <= 0.1
    assert abs(found["layers.2.bias"]).max() <= 0.1


def test_kaiming_hidden_treats_only_the_last_matrix_as_the_output() -> None:
    layout = Layout(("w1", "w2"), ((30, 20), (5, 30)))
    found, kaiming = (
        layout.split_into_views(Linear(init=scheme).create_initial_parameters(layout, 1))
        for scheme in ("kaiming_hidden", "kaiming")
    )
    assert [name for name in found if (found[name] != kaiming[name]).any()] == ["w2"]


def test_schemes_draw_all_matrices_and_keep_scales() -> None:
    layout = Layout(("w1", "scale", "rnn.weight_hh_l0", "rnn.bias_hh_l0"), ((30, 20), (3,), (60, 20), (60,)))
    own = np.full(layout.size, 0.25, np.float32)
    for scheme in ("glorot", "torch", "kaiming", "caffe_xavier"):
        found = layout.split_into_views(Linear(init=scheme).create_initial_parameters(layout, 1, module_values=own))
        assert found["w1"].std() > 0.1
        assert found["rnn.weight_hh_l0"].std() > 0.1
        assert found["rnn.bias_hh_l0"].any() == (scheme == "torch")
        assert (found["scale"] == 0.25).all()


def test_glorot_is_also_called_xavier() -> None:
    layout = build_parameter_layout(build_model(Linear(), (9,), 4))
    assert np.array_equal(
        Linear(init="xavier").create_initial_parameters(layout, 1), Linear().create_initial_parameters(layout, 1)
    )


@pytest.mark.slow
def test_normalization_starts_as_the_identity() -> None:
    for scheme in ("glorot", "torch", "kaiming", "caffe_xavier"):
        found = tensors(ResNet18(init=scheme), (1, 4, 4))
        assert (found["norm.weight"] == 1).all()
        assert not found["norm.bias"].any()
        assert (found["blocks.2.shortcut.1.weight"] == 1).all()


def test_initial_parameters_depend_only_on_seed_and_node() -> None:
    layout = build_parameter_layout(build_model(Linear(), (9,), 4))
    first = Linear().create_initial_parameters(layout, 1, 5)
    torch.manual_seed(99)
    np.random.default_rng().random()
    assert np.array_equal(first, Linear().create_initial_parameters(layout, 1, 5))
    assert first.dtype == np.float32
    for other in (
        Linear().create_initial_parameters(layout, 2, 5),
        Linear().create_initial_parameters(layout, 1, 6),
        Linear().create_initial_parameters(layout, 1),
    ):
        assert not np.array_equal(first, other)


def test_a_point_starts_at_init() -> None:
    layout = Layout(("point",), ((2,),))
    assert Point(init=(4.0, -0.5)).create_initial_parameters(layout, 1).tolist() == [4.0, -0.5]
    assert Point(init=((1.0, 2.0), (3.0, 4.0))).create_initial_parameters(layout, 1, 1).tolist() == [3.0, 4.0]


@pytest.mark.parametrize(("numbers", "message"), [((), "model.init: .*gossip"), ((2,), "model.init: client 2 ")])
def test_per_node_init_requires_a_listed_node(numbers: tuple[int, ...], message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        Point(init=((1.0,), (3.0,))).create_initial_parameters(Layout(("point",), ((1,),)), 1, *numbers)
