"""Muon with a step of fixed length, against a plain calculation in float64."""

import numpy as np
import pytest
from numpy.testing import assert_allclose

import fedsim
import fedsim.flower
from fedsim.core import Layout
from fedsim.optimizers.server import ServerStepInfo
from fedsim.optimizers.server.fixed_muon import FixedMuon
from tests.flower.superlink import SuperLink, build_record
from tests.strategies.test_muon import SCENARIO, assert_near, draw, unit

FIXED = {"server_optimizer": {"kind": "fixed_muon"}}
SHAPES = (6, 3, 5, 5), (6,), (120, 400), (300, 20), (8, 8), (1, 7), (7, 1), (1, 4, 9), (9,), ()
LAYOUT = Layout(tuple(f"layer{k}.weight" for k in range(len(SHAPES))), SHAPES)


def plain_step(m, weights, round, shrink=0.15):
    rate = 0.5 / (round + 10) ** 0.5
    if m.ndim < 2:
        return 0.1 * rate * m.size**0.5 * unit(m)
    x = unit(m.reshape(len(m), -1))
    for _ in range(5):
        a = x @ x.T
        x = 3.4445 * x + (-4.7750 * a + 2.0315 * a @ a) @ x
    return rate * len(m) ** 0.5 * (unit(x).reshape(m.shape) - shrink * unit(weights.astype(float)))


def step(update, weights, **options):
    """Return the first step of a model with one tensor."""
    server = ServerStepInfo(1, weights.astype("f").ravel(), layout=Layout(("weight",), (update.shape,)))
    muon = FixedMuon(**options)
    return muon.apply(muon.init(server.params), update.ravel(), server)[1].reshape(update.shape)


def follow(muon, scale):
    """Yield the round, the parameters, the update and the step."""
    params = draw(LAYOUT.size).astype("f")
    state = muon.init(params)
    for round in (1, 2, 90):
        update = scale * draw(LAYOUT.size, seed=round)
        state, found = muon.apply(state, update, ServerStepInfo(round, params, 2.0, LAYOUT))
        yield round, params, update, found
        params = (params + 2 * found).astype("f")


@pytest.mark.parametrize(
    ("momentum", "shrink", "muon"), [(0.8, 0.15, FixedMuon()), (0.6, 0.3, FixedMuon(momentum=0.6, shrink=0.3))]
)
def test_steps_equal_a_plain_calculation_in_float64(momentum, shrink, muon):
    m = 0
    for round, params, update, found in follow(muon, 0.01):
        m = momentum * m + update
        for tensors in zip(*(LAYOUT.split_into_views(vector).values() for vector in (found, m, params)), strict=True):
            assert_near(tensors[0], plain_step(*tensors[1:], round, shrink))


@pytest.mark.parametrize("scale", [1024, 1 / 1024])
def test_the_size_of_the_updates_changes_no_step(scale):
    for plain, scaled in zip(follow(FixedMuon(), 1), follow(FixedMuon(), scale), strict=True):
        assert np.array_equal(plain[-1], scaled[-1])


@pytest.mark.parametrize("shape", [(3, 5), (4,), (), (0,), (0, 3)])
def test_a_tensor_without_momentum_stays(shape):
    assert not step(np.zeros(shape), np.ones(shape)).any()


def test_weights_of_zero_take_the_whole_step():
    assert_allclose(np.linalg.norm(step(draw(9, 5), np.zeros((9, 5)))), 3 * 0.5 / 11**0.5)


@pytest.mark.parametrize("shape", [(50, 8), (10, 30)])
def test_unused_rows_of_an_embedding_only_shrink(shape):
    update, weights = draw(*shape), draw(*shape, seed=1).astype("f")
    update[::2] = 0
    assert not step(update, weights, shrink=0.0)[::2].any()
    assert_allclose(step(update, weights)[::2], plain_step(update, weights, 1)[::2], rtol=1e-12)


@pytest.mark.parametrize("shape", [(2, 2), (4,)])
@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.filterwarnings("ignore:invalid value")
def test_divergence_is_not_hidden(shape, value):
    assert np.isnan(step(np.array([value, 0, 0, 0]).reshape(shape), np.ones(shape))).any()


@pytest.mark.slow
@pytest.mark.parametrize(("names", "has_filters_last"), [(("conv.weight", "conv.bias"), False), (("0", "1"), True)])
def test_a_flower_deployment_takes_the_plain_steps(names, has_filters_last):
    def store(filters):
        return np.moveaxis(filters, 0, -1) if has_filters_last else filters

    def train(values, client):
        return values + (store(changes[client]) if values.ndim > 1 else 1)

    filters, changes = draw(6, 3, 3, 2).astype("f"), draw(3, 6, 3, 3, 2, seed=1).astype("f")
    arrays = build_record(**dict(zip(names, (store(filters), np.zeros(6, "f")), strict=True)))
    strategy = fedsim.flower.strategy("fedavg", num_clients=3, fraction_evaluate=0.0, **FIXED)
    result = strategy.start(SuperLink({500: 0, 600: 1, 700: 2}, step=train), arrays, 2).arrays
    for round in (1, 2):
        filters = filters + plain_step(changes.mean(0, dtype=float), filters, round)
    assert_near(result[names[0]].numpy(), store(filters))
    assert_allclose(result[names[1]].numpy(), 0.05 * (11**-0.5 + 12**-0.5), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["fedavg", "fedstale_recent"])
def test_a_resumed_run_has_the_same_bits(rule, tmp_path):
    scenario = SCENARIO | {"strategy": {"name": rule, **FIXED}}
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    half = fedsim.run(scenario, out=tmp_path / "half", rounds=2)
    assert fedsim.resume(half.folder, rounds=4).summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.slow
def test_server_lr_multiplies_the_step_of_a_run(tmp_path):
    def train(name, **options):
        run = fedsim.run(SCENARIO, out=tmp_path / name, rounds=1, strategy={"name": "fedavg", **options})
        return dict(np.load(run.folder / "params.npz"))

    start, averaged, found = train("start", server_lr=0.0), train("plain"), train("fixed", server_lr=3.0, **FIXED)
    for name, weights in start.items():
        assert_near(found[name] - weights, 3 * plain_step(averaged[name].astype(float) - weights, weights, 1))
