"""Examples calculated by hand, for `nn.Linear` and for GPT-2's transposed `Conv1D`."""

import numpy as np
import pytest
from numpy.testing import assert_allclose
from torch import nn

from tests.lora.runs import LAYOUTS, MODULES, A, B, one_layer, run, table, tensors, weight

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("layout", LAYOUTS)]

BS = np.array([[[2.0], [0.0]], [[0.0], [2.0]]])
AS = np.array([[[1.0, 1.0]], [[3.0, -3.0]]])
MEAN = [[1, 1], [3, -3]]


@pytest.fixture(autouse=True)
def a_starts_at_one(monkeypatch):
    monkeypatch.setattr(nn.init, "kaiming_uniform_", lambda tensor, **_: nn.init.ones_(tensor))


def scripted(method, layout, b=BS, a=AS, **sections):
    """Return a scenario with W0 = 0 and s = 1, in which client i returns the factors b[i] and a[i]."""
    count, m, rank = b.shape
    x = np.arange(count)[:, None, None] * np.ones((count, 2, a.shape[2]))
    work = {"name": f"{MODULES}:SetFactors", "b": b.tolist(), "a": a.tolist()}
    base, y = np.zeros((m, a.shape[2])), np.full((count, 2, m), 0.5)
    return one_layer(method, base, layout, x, y, rank=rank, alpha=rank, client={"work": work}, **sections)


def aggregate(*given, **sections):
    scenario = scripted(*given, **sections)
    done = run(scenario)
    return weight(scenario, tensors(done)), tensors(done), table(done).loc[1]


def test_fedit_averages_each_factor(layout):
    product, state, metrics = aggregate("fedit", layout)
    assert (state[B].tolist(), state[A].tolist()) == ([[1], [1]], [[2, -1]])
    assert product.tolist() == [[2, -1], [2, -1]]
    assert metrics["aggregation_error"] == pytest.approx(0.70710678)


def test_fedit_depends_on_the_signs_of_the_factors_and_fedex_does_not(layout):
    flip = np.array([1, -1])[:, None, None]
    assert aggregate("fedit", layout, BS * flip, AS * flip)[0].tolist() == [[-1, 2], [1, -2]]
    assert aggregate("fedex", layout, BS * flip, AS * flip)[0].tolist() == MEAN


def test_fedex_adds_the_error_to_the_base(layout):
    product, state, metrics = aggregate("fedex", layout)
    assert state["layer.base_layer.lora_residual"].tolist() == [[-1, 2], [1, -2]]
    assert (state[B].tolist(), state[A].tolist()) == ([[1], [1]], [[2, -1]])
    assert product.tolist() == MEAN  # With a transposed residual it would be (1, 0; 4, -3).
    assert metrics["aggregation_error"] == pytest.approx(0.70710678)


def test_ffa_keeps_a(layout):
    product, state, metrics = aggregate("ffa", layout)
    assert (product.tolist(), state[A].tolist()) == ([[1, 1], [1, 1]], [[1, 1]])
    assert (metrics["aggregation_error"], metrics["bytes_up"], metrics["bytes_down"]) == (0, 2 * 2 * 4, 2 * 2 * 4)


def test_fedsa_keeps_each_clients_b(layout):
    scenario = scripted("fedsa", layout)
    done = run(scenario)
    own = [weight(scenario, done.client_params(client)).tolist() for client in (0, 1)]
    assert own == [[[4, -2], [0, 0]], [[0, 0], [4, -2]]]
    assert table(done).loc[1, "bytes_up"] == 2 * 2 * 4


def test_fedex_does_not_depend_on_the_basis_of_a_clients_factors(layout):
    rng = np.random.default_rng(0)
    b, a, q = rng.normal(size=(3, 4, 2)), rng.normal(size=(3, 2, 5)), rng.normal(size=(3, 2, 2)) + 2 * np.eye(2)
    for factors in ((b, a), (b @ q, np.linalg.inv(q) @ a)):
        assert_allclose(aggregate("fedex", layout, *factors)[0], (b @ a).mean(axis=0), atol=1e-5)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("fedit", [1.4765625, 1.2677803]),
        ("fedex", [1.546875, 1.32557484]),
        ("ffa", [1.125, 1.40625]),
        ("rolora", [1.125, 1.44944]),
    ],
)
def test_two_rounds_of_training_on_scalars(layout, method, expected):
    # The loss is (W - c_i)^2, so the rate 0.25 equals the rate 0.5 on half of it.
    scenario = one_layer(method, [[0]], layout, np.ones((2, 1, 1)), [[[1]], [[2]]])
    scenario["client"] = {"local_steps": 2, "lr": 0.25}
    found = [weight(scenario, tensors(run(scenario, rounds=rounds))).item() for rounds in (1, 2)]
    assert found == pytest.approx(expected, abs=5e-6 if method == "rolora" else 3e-7)


def test_inverse_probability_weights_are_biased_for_the_product(layout, monkeypatch):
    """One client with p = 1/2 moves both factors from 1 to 2. The product is 9 or 1, on average 5 instead of 4."""
    monkeypatch.setattr(nn.init, "zeros_", nn.init.ones_)
    sections = {
        "participation": {"kind": "bernoulli", "probabilities": 0.5},
        "strategy": {"name": "fedavg", "normalise": "inverse_probability"},
        "probe": {"every": 1, "draws": 2, "family": [{"name": "fedavg"}]},
    }
    two = np.full((1, 1, 1), 2.0)
    found = run(scripted("fedit", layout, two, two, **sections)).summary["probe"]["this"]
    assert (found["bias2"], found["variance"], found["factor_bias2"]) == ((5 - 4) ** 2, 4**2, 0)
    found = run(scripted("fedex", layout, two, two, **sections)).summary["probe"]["this"]
    assert (found["bias2"], found["variance"]) == pytest.approx((0, 3**2))  # The product is 7 or 1.
