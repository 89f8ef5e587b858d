"""The methods' recurrences on two clients with f_i = k_i/2 (w - c_i)^2, k = (1, 3) and c = (0, 4).

The numbers follow from the equations in the methods' docstrings. For example, in round 1 of FedPer the gradients are 1
and 0.8, so u = 0.82 and v_0 = -0.18.
"""

import numpy as np
import pytest

from tests.personal.scenarios import read_client_models, read_global_model, ref, run_file

pytestmark = pytest.mark.slow

K, C = np.array([1.0, 3.0]), np.array([0.0, 4.0])
QUADRATIC = {
    "name": "trace",
    "rounds": 3,
    "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]], "curvature": [1.0, 3.0]},
    "model": {"name": "point", "init": [1.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0], [1], [0, 1]]},
    "engine": {"kind": "serial"},
}
FEDAVG = (0.81, 2.4369, 2.603985)
EXACT_PFEDME = {"method": "pfedme", "proximal_mu": 1.0, "inner_steps": 40, "inner_lr": 0.3}


def run_rounds(folder, scenario, name):
    """Return the server's value of a tensor after each round, and the last run."""
    runs = [run_file(folder, scenario | {"rounds": rounds}) for rounds in (1, 2, 3)]
    return [read_global_model(run)[name].item() for run in runs], runs[-1]


@pytest.mark.parametrize(
    ("personal", "server", "clients"),
    [
        ({"method": "local"}, (1, 1, 1), (0.6561, 3.2797)),
        ({"method": "local", "every_round": True}, (1, 1, 1), (0.9**6, 4 - 3 * 0.7**6)),
        ({"method": "ditto", "proximal_mu": 1.0}, FEDAVG, (0.963442, 3.17736)),
        # The client's model is the mixture of v_i and the server's model.
        ({"method": "apfl", "alpha": 0.5}, FEDAVG, (np.array([0.74489766, 2.32687135]) + FEDAVG[-1]) / 2),
        (EXACT_PFEDME, (0.9025, 1.34970156, 1.47522203), (0.64110824, 3.38711849)),
    ],
    ids=["local", "local in every round", "ditto", "apfl", "pfedme"],
)
def test_methods_with_full_personal_models_follow_their_equations(personal, server, clients, tmp_path):
    found, run = run_rounds(tmp_path, QUADRATIC | {"personal": personal}, "point")
    assert found == pytest.approx(server, abs=1e-6)
    assert read_client_models(run)[:, 0] == pytest.approx(clients, abs=1e-6)


@pytest.fixture
def split(tmp_path):
    """A scenario with the loss f_i(u + v_i)."""
    x = np.sqrt(K / 2).astype(np.float32)[:, None]
    y = x * C[:, None].astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=y, x_test=x, y_test=y, client=np.arange(2))
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural", "column": "client"}}
    return QUADRATIC | {"data": data, "model": {"name": ref("Sum")}, "task": {"loss": "mse"}}


@pytest.mark.parametrize("lane", ["auto", 1])
@pytest.mark.parametrize(
    ("method", "steps", "shared", "private"),
    [
        ("fedper", 2, (0.82, 2.1556, 2.084644), (-0.535608, 1.549296)),
        ("lg", 2, (0.82, 2.1556, 2.084644), (-0.535608, 1.549296)),
        ("fedrep", 1, (0.91, 1.5589, 1.65223), (-0.24589, 1.38123)),
        ("fedbabu", 2, FEDAVG, (0, 0)),
    ],
)
def test_methods_with_private_layers_follow_their_equations(method, steps, shared, private, lane, split, tmp_path):
    client = {"local_steps": steps, "lr": 0.1, "lane": lane}
    found, run = run_rounds(tmp_path, split | {"personal": {"method": method, "private": ["v"]}, "client": client}, "u")
    assert found == pytest.approx(shared, abs=1e-6)
    np.testing.assert_allclose(read_client_models(run), [(shared[-1], v) for v in private], atol=1e-6)


def test_apfl_adapts_each_clients_alpha(tmp_path):
    x, v, alpha, lr = 1.0, np.ones(2), np.full(2, 0.5), 0.1
    for cohort in QUADRATIC["participation"]["cohorts"]:
        w = np.full(2, x)
        for i in cohort * 2:
            gradient = K[i] * (alpha[i] * v[i] + (1 - alpha[i]) * w[i] - C[i])
            alpha[i], v[i] = np.clip(alpha[i] - lr * (v[i] - w[i]) * gradient, 0, 1), v[i] - lr * alpha[i] * gradient
            w[i] -= lr * K[i] * (w[i] - C[i])
        x = w[cohort].mean()
    assert alpha[0] > 0.6
    assert alpha[1] < 0.4
    run = run_file(tmp_path, QUADRATIC | {"personal": {"method": "apfl", "adaptive": True}})
    assert read_client_models(run)[:, 0] == pytest.approx(alpha * v + (1 - alpha) * x, abs=1e-6)


def test_ditto_at_a_fixed_global_model_tends_to_the_regularized_optimum(tmp_path):
    # 3 is the optimum of the mean, so one local step of all clients leaves the global model there.
    personal = {"method": "ditto", "proximal_mu": 1.0, "steps": 100}
    changes = {"model": {"name": "point", "init": [3.0]}, "participation": {"kind": "full"}, "personal": personal}
    run = run_file(tmp_path, QUADRATIC | changes | {"client": {"local_steps": 1, "lr": 0.1}})
    assert read_global_model(run)["point"] == pytest.approx([3.0], abs=1e-6)
    assert read_client_models(run)[:, 0] == pytest.approx([1.5, 3.75], abs=1e-6)


def test_pfedme_tends_to_the_optimum_of_the_envelopes(tmp_path):
    changes = {"rounds": 20, "participation": {"kind": "full"}, "client": {"local_steps": 1, "lr": 1.0}}
    run = run_file(tmp_path, QUADRATIC | changes | {"personal": EXACT_PFEDME})
    assert read_global_model(run)["point"] == pytest.approx([2.4], abs=1e-6)


def test_the_strategys_proximal_term_does_not_reach_private_parameters(split, tmp_path):
    changes = {"rounds": 1, "personal": {"method": "fedper", "private": ["v"]}}
    run = run_file(tmp_path, split | changes | {"client": {"local_steps": 2, "lr": 0.1, "proximal_mu": 1.0}})
    assert read_client_models(run)[0] == pytest.approx([0.82 + 0.1 * 0.1, -0.18], abs=1e-6)
