"""Muon takes the same step for a convolution, whichever library has laid it out."""

import numpy as np
import pytest

from fedsim.core import Layout, ScenarioError
from fedsim.core.server_optimizer import ServerStepInfo
from fedsim.optimizers.server.fixed_muon import FixedMuon
from fedsim.optimizers.server.muon import Muon

LAYERS = {
    "plain": ((16, 4, 3, 3), (2, 3, 1, 0), 16),
    "three filters": ((3, 16, 3, 3), (2, 3, 1, 0), 3),
    "depthwise": ((32, 1, 3, 3), (2, 3, 0, 1), 32),
    "transposed": ((16, 8, 3, 3), (2, 3, 1, 0), 8),
    "one axis": ((16, 4, 5), (2, 1, 0), 16),
}


def take_step(optimizer, arrays):
    layout = Layout(tuple(arrays), tuple(values.shape for values in arrays.values()))
    update = np.concatenate([values.ravel() for values in arrays.values()])
    server = ServerStepInfo(1, np.float32(np.cos(update)), layout=layout)
    return layout.split_into_views(optimizer.apply(optimizer.init(server.params), update, server)[1])


@pytest.mark.parametrize("optimizer", [Muon(), FixedMuon()], ids=["muon", "fixed"])
@pytest.mark.parametrize("is_bias_first", [False, True], ids=["keras", "flax"])
@pytest.mark.parametrize("layer", LAYERS)
def test_the_step_equals_that_for_pytorch(layer, is_bias_first, optimizer):
    shape, axes, outputs = LAYERS[layer]
    kernel, bias = np.random.default_rng(0).normal(size=shape), np.ones(outputs)
    expected = take_step(optimizer, {"weight": kernel, "bias": bias})["weight"]
    for layout in (axes, range(len(shape))):
        arrays = [kernel.transpose(layout), bias][:: -1 if is_bias_first else 1]
        found = take_step(optimizer, dict(zip("01", arrays, strict=True)))[str(int(is_bias_first))]
        np.testing.assert_allclose(found, expected.transpose(layout), atol=1e-4 * np.abs(expected).max())


def test_a_layout_that_the_shapes_do_not_show_is_asked_for():
    kernel = np.random.default_rng(0).normal(size=(16, 4, 5))
    with pytest.raises(ScenarioError, match="layout"):
        take_step(Muon(), {"0": kernel})
    found = take_step(Muon(layout="filters_last"), {"0": kernel.T})["0"]
    np.testing.assert_allclose(found.T, take_step(Muon(), {"weight": kernel})["weight"], atol=1e-3)
