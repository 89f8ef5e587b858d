"""Muon on the server, against a plain calculation in float64 and against PyTorch's optimizer."""

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose
from threadpoolctl import threadpool_limits

import fedsim
import fedsim.flower
from fedsim.core import Layout, ScenarioError
from fedsim.optimizers.server import ServerStepInfo
from fedsim.optimizers.server.muon import Muon, orthogonalize
from fedsim.scenario import from_dict
from fedsim.study.inspection.resource_estimates import estimate_run_resources
from tests.flower.superlink import SuperLink, build_record

SCENARIO = {
    "name": "muon",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 6},
    "model": {"name": "mlp", "hidden": [12]},
    "client": {"local_steps": 2},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": "fedavg_muon",
    "evaluate": {"every": 2},
    "checkpoint": {"every": 2},
    "engine": {"kind": "serial"},
}


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape)


def unit(matrix):
    return matrix / np.linalg.norm(matrix) if matrix.any() else matrix


def plain_step(m, weights, shrink=0.15):
    if m.ndim < 2:
        return m
    x = unit(m.reshape(len(m), -1))
    for _ in range(5):
        a = x @ x.T
        x = 3.4445 * x + (-4.7750 * a + 2.0315 * a @ a) @ x
    return np.linalg.norm(m) * (unit(x).reshape(m.shape) - shrink * unit(weights.astype(float)))


def step(update, weights, **options):
    """Return the first step of a model with one tensor."""
    server = ServerStepInfo(1, weights.astype("f").ravel(), layout=Layout(("weight",), (update.shape,)))
    muon = Muon(**options)
    return muon.apply(muon.init(server.params), update.ravel(), server)[1].reshape(update.shape)


def assert_near(found, expected):
    assert np.abs(found - expected).max() <= 1e-4 * np.abs(expected).max()


def test_steps_equal_a_plain_calculation_in_float64():
    shapes = (6, 3, 5, 5), (6,), (120, 400), (300, 20), (8, 8), (1, 7), (7, 1), (1, 4, 9), (9,), ()
    layout = Layout(tuple(f"layer{k}.weight" for k in range(len(shapes))), shapes)
    muon, params, m = Muon(momentum=0.6, shrink=0.3), draw(layout.size).astype("f"), 0
    state = muon.init(params)
    for round in (1, 2, 3):
        update = 0.01 * draw(layout.size, seed=round)
        state, found = muon.apply(state, update, ServerStepInfo(round, params, 2.0, layout))
        m = 0.6 * m + update
        for tensors in zip(*(layout.split_into_views(vector).values() for vector in (found, m, params)), strict=True):
            assert_near(tensors[0], plain_step(*tensors[1:], shrink=0.3))
        params = (params + 2 * found).astype("f")


@pytest.mark.parametrize("scale", [1e-60, 1.0, 1e60])
def test_a_matrix_of_low_rank_has_the_plain_step_at_any_scale(scale):
    update, weights = scale * draw(40, 3) @ draw(3, 60, seed=1), draw(40, 60, seed=2)
    assert_near(step(update, weights), plain_step(update, weights))


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs PyTorch 2.9")
@pytest.mark.parametrize("shape", [(16, 150), (84, 120), (50, 10)])
def test_the_orthogonalization_agrees_with_pytorchs_muon(shape):
    matrix, weight = draw(*shape), torch.zeros(shape, requires_grad=True)
    weight.grad = torch.tensor(matrix, dtype=torch.float32)
    torch.optim.Muon([weight], lr=1.0, weight_decay=0.0, momentum=0.0, nesterov=False).step()
    theirs = -weight.detach().numpy() / max(1, shape[0] / shape[1]) ** 0.5
    # PyTorch takes the five steps in bfloat16, which has 8 bits.
    assert np.linalg.norm(orthogonalize(matrix) - theirs) <= 10 * 2**-8 * np.linalg.norm(theirs)


def test_a_term_whose_norm_is_zero_is_zero():
    zeros, values = np.zeros((3, 5)), draw(3, 5)
    assert not step(zeros, values).any()
    assert not step(zeros, zeros).any()
    assert np.array_equal(step(values, zeros), step(values, values, shrink=0.0))


@pytest.mark.parametrize("shape", [(1, 9), (9, 1), (1, 1)])
def test_a_single_row_or_column_keeps_its_step(shape):
    assert_allclose(step(draw(*shape), draw(*shape, seed=1), shrink=0.0), draw(*shape), rtol=1e-5)


@pytest.mark.parametrize("shape", [(50, 8), (10, 30)])
def test_unused_rows_of_an_embedding_only_shrink(shape):
    update, weights = draw(*shape), draw(*shape, seed=1).astype("f")
    update[::2] = 0
    assert not step(update, weights, shrink=0.0)[::2].any()
    decay = 0.15 * np.linalg.norm(update) * unit(weights.astype(float))
    assert_allclose(step(update, weights)[::2], -decay[::2], rtol=1e-12)


def test_divergence_is_not_hidden():
    assert np.isnan(step(np.array([[np.nan, 0], [0, 0]]), np.ones((2, 2)))).all()


def test_the_number_of_threads_changes_no_bit():
    update, weights, found = draw(301, 1203), draw(301, 1203, seed=1), set()
    for threads in (1, 2, 3):
        with threadpool_limits(threads):
            found.add(step(update, weights).tobytes())
    assert len(found) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("names", "has_filters_last"), [(("conv.weight", "conv.bias"), False), (("0", "1"), True)])
def test_a_flower_deployment_takes_the_plain_steps(names, has_filters_last):
    def store(filters):
        return np.moveaxis(filters, 0, -1) if has_filters_last else filters

    def train(values, client):
        return values + (store(changes[client]) if values.ndim > 1 else 1)

    filters, changes = draw(6, 3, 3, 2).astype("f"), draw(3, 6, 3, 3, 2, seed=1).astype("f")
    arrays = build_record(**dict(zip(names, (store(filters), np.zeros(6, "f")), strict=True)))
    strategy = fedsim.flower.strategy("fedavg_muon", num_clients=3, fraction_evaluate=0.0)
    result = strategy.start(SuperLink({500: 0, 600: 1, 700: 2}, step=train), arrays, 2).arrays
    for factor in (1.0, 1.8):
        filters = filters + plain_step(factor * changes.mean(0, dtype=float), filters)
    assert_near(result[names[0]].numpy(), store(filters))
    assert_allclose(result[names[1]].numpy(), 2.8, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [{}, {"strategy": {"name": "fedstale_recent", "server_optimizer": {"kind": "muon"}}}],
    ids=["fedavg", "fedstale_recent"],
)
def test_a_resumed_run_has_the_same_bits(sections, tmp_path):
    whole = fedsim.run(SCENARIO | sections, out=tmp_path / "whole")
    half = fedsim.run(SCENARIO | sections, out=tmp_path / "half", rounds=2)
    assert fedsim.resume(half.folder, rounds=4).summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.slow
def test_muon_transforms_the_noisy_update_and_costs_no_privacy(tmp_path):
    private = SCENARIO | {"rounds": 1, "privacy": {"kind": "central", "clip": 0.1, "noise": 1.0, "delta": 1e-5}}
    start = fedsim.run(private, out=tmp_path / "start", strategy={"name": "fedavg", "server_lr": 0.0})
    plain = fedsim.run(private, out=tmp_path / "plain", strategy="fedavg")
    muon = fedsim.run(private, out=tmp_path / "muon")
    assert muon.summary["privacy"]["epsilon"] == plain.summary["privacy"]["epsilon"]
    before, averaged, found = (dict(np.load(run.folder / "params.npz")) for run in (start, plain, muon))
    for name, weights in before.items():
        assert_near(found[name] - weights, plain_step(averaged[name].astype(float) - weights, weights))


@pytest.mark.slow
def test_the_plan_counts_the_momentum_and_times_the_step(monkeypatch):
    calls, apply = [], Muon.apply
    monkeypatch.setattr(Muon, "apply", lambda *arguments: calls.append(1) or apply(*arguments))
    scenario = SCENARIO | {"participation": {"kind": "full"}}
    plain = estimate_run_resources(from_dict(scenario | {"strategy": "fedavg"}), probe_rounds=0)
    muon = estimate_run_resources(from_dict(scenario), probe_rounds=3)
    assert muon.get_required_bytes("ram") - plain.get_required_bytes("ram") == 8 * muon.num_parameters
    assert len(calls) == muon.timings.rounds == 3


@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        ({"strategy": "Muon"}, "mean 'fedavg_muon'"),
        ({"client": {"optimizer": "muon"}}, "strategy.server_optimizer"),
        ({"strategy": {"name": "fedavg_muon", "server_optimizer": {"shrink": 1}}}, "strategy.server_optimizer.shrink"),
    ],
)
def test_the_error_for_a_likely_mistake_names_the_right_key(mistake, named):
    with pytest.raises(ScenarioError, match=named):
        from_dict(SCENARIO | mistake)
