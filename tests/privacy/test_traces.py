"""Numbers that were worked out by hand or with other libraries, each through a scenario file."""

from pathlib import Path

import numpy as np
import pytest

from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.privacy_plan import predict_privacy
from fedsim.scenario import from_dict
from tests.combinations.cases import change
from tests.engine.matrix import full_except
from tests.privacy.conftest import NETS, QUADRATIC, private, read_two_epsilons

pytestmark = pytest.mark.slow

CLIP_ONLY = {"noise": 0, "delta": None}


def test_local_clips_each_update(run, states):
    run(QUADRATIC, {"rounds": 3} | private("local", **CLIP_ONLY))
    assert [state.params.item() for state in states] == pytest.approx([0.81, 1.31, 1.43555], abs=1e-6)


def test_adaptive_clipping_follows_the_median(run, states):
    run(QUADRATIC, {"rounds": 3} | private("central", adaptive={}, **CLIP_ONLY))
    assert [state.params.item() for state in states] == pytest.approx([0.81, 1.262419, 1.392489], abs=1e-6)
    assert [state.steps["privacy"]["clip"] for state in states] == pytest.approx([0.452419, 0.5, 0.5], abs=1e-6)


def test_dp_sgd_clips_each_example(run):
    Path("table.csv").write_text("client,a,b,y\n0,1,0,0\n0,2,1,0\n0,0,1,1\n1,1,2,1\n1,-1,0,2\n1,1,-2,2\n")
    keys = {
        "rounds": 3,
        "data": {"dataset": "table", "path": "table.csv", "test_path": "table.csv", "label": "y", "client": "client"},
        "model": {"name": f"{NETS}:Classifier"},
        "client": {"local_steps": 2, "batch_size": 3, "lr": 0.5},
    }
    result = run(QUADRATIC, keys | private("dp_sgd", **CLIP_ONLY))
    (body,) = (array for name, array in result.arrays.items() if name.endswith("body.weight"))
    assert body[0] == pytest.approx([1.251622, 0.034806], abs=2e-6)


@pytest.mark.parametrize(
    ("privacy", "expected"),
    [
        (private("dp_sgd"), (3.188992, 2.713891)),
        (private("local"), (4.728507, 4.011322)),
        (private("central"), (2.165716, 1.847280)),
        (private("central", bands=2), (2.898793, 2.312000)),
        (private("central", adaptive={"count_noise": 3}), (2.165716, 1.847280)),
    ],
)
def test_each_client_pays_for_its_own_rounds(run, privacy, expected):
    result = run(QUADRATIC, privacy)
    assert read_two_epsilons(result) == pytest.approx(expected, abs=2e-6)
    predicted = predict_privacy(build_experiment(from_dict(change(QUADRATIC, privacy))))
    assert predicted == result.summary["privacy"]


def build_silent_problem(size):
    """Two clients that send 0, so that the model is the sum of the noise."""
    data = {"dataset": "quadratic", "centers": [[0.0] * size] * 2}
    return {"data": data, "model.init": [0.0] * size, "client.lr": 0, "strategy.normalise": "population"}


@pytest.mark.parametrize(("bands", "variance"), full_except([(1, 5.0), (2, 2.675781)], 1))
def test_banded_noise_cancels_and_advances_in_empty_rounds(run, states, bands, variance):
    cohorts = {"participation.cohorts": [[0], [], [0, 1], [], [1]]}
    run(QUADRATIC, build_silent_problem(8000) | cohorts | private("central", bands=bands))
    assert states[-1].params.var() == pytest.approx(variance * (4.0 * 0.5 * 0.5) ** 2, rel=0.05)


def test_adaptive_clipping_adds_more_noise_to_the_updates(run, states):
    run(QUADRATIC, build_silent_problem(8000) | {"rounds": 1} | private("central", adaptive={"count_noise": 2.5}))
    assert states[0].params.std() == pytest.approx((4.0**-2 - 5.0**-2) ** -0.5 * 0.5 * 0.5, rel=0.03)


@pytest.mark.parametrize(
    ("normalise", "expected"), [("population", (30.832974, 2.580569)), ("inverse_probability", (2.580569, 2.168589))]
)
def test_bernoulli_sampling_amplifies(run, normalise, expected):
    keys = {"rounds": 100, "evaluate.every": 100, "strategy.normalise": normalise}
    keys["participation"] = {"kind": "bernoulli", "probabilities": [0.9, 0.1]}
    assert read_two_epsilons(run(QUADRATIC, keys | private("central", noise=2.0))) == pytest.approx(expected, abs=2e-6)


def test_subsampled_steps_and_the_noise_for_a_budget(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("data.npz", x=np.zeros((20, 1), "f"), y=np.arange(20) % 2, x_test=np.zeros((2, 1), "f"), y_test=[0, 1])
    keys = {"rounds": 9, "data": {"dataset": "npz", "path": "data.npz", "clients": 2}, "model": {"name": "linear"}}
    keys |= {"client": {"local_steps": 100, "batch_size": 1}, "participation.cohorts": [[0, 1]] + [[0]] * 8}
    fixed = predict_privacy(build_experiment(from_dict(change(QUADRATIC, keys | private("dp_sgd", noise=1.0)))))
    assert fixed["by_probability"]["epsilon"] == pytest.approx([7.899255, 25.459808], abs=2e-6)
    auto = build_experiment(from_dict(change(QUADRATIC, keys | private("dp_sgd", noise="auto", budget=8))))
    assert auto.scenario.privacy.noise_by_client == (2.0762, 0.9935)
    assert 7.99 < predict_privacy(auto)["epsilon_mean"] <= predict_privacy(auto)["epsilon"] <= 8
