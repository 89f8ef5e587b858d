"""A run has the same bits alone and in a study, also with the tiny batches for which MKL has special code."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import fedsim

pytestmark = pytest.mark.usefixtures("quick_studies")


def assert_study_equals_single_runs(scenario, strategies, seeds, folder):
    study = fedsim.compare(scenario | {"compare": strategies}, seeds=seeds, out=folder / "study", parallel=1)
    assert len(study.entries) == len(strategies) * seeds
    for member in (entry.outcome.summary for entry in study.entries):
        options = {"seed": member["seed"], "strategy": {"name": member["strategy"]}}
        alone = fedsim.run(scenario, out=folder / "alone", overwrite=True, **options).summary
        assert (alone["params_sha256"], alone["final"]) == (member["params_sha256"], member["final"])


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "seeds"), [(8, 2), pytest.param(30, 4, marks=pytest.mark.full)])
@pytest.mark.parametrize("model", [{"name": "linear"}, {"name": "mlp", "hidden": [64]}], ids=["linear", "mlp"])
def test_a_comparison_on_skewed_digits_equals_its_runs_alone(model, rounds, seeds, tmp_path):
    scenario = {
        "name": "skewed",
        "seed": 1,
        "rounds": rounds,
        "data": {"dataset": "digits", "clients": 100, "partition": {"kind": "dirichlet", "alpha": 0.1}},
        "model": model,
        "client": {"kernel": "torch", "local_steps": 5, "batch_size": 16, "lr": 0.2},
        "participation": {"kind": "bernoulli", "probabilities": 0.1},
        "evaluate": {"every": rounds},
        "engine": {"kind": "serial", "nodes": 4},
    }
    assert_study_equals_single_runs(scenario, ["fedavg", "fedvarp"], seeds, tmp_path)


AMOUNTS = st.sampled_from([{"local_steps": 2}, {"local_epochs": 2, "batch_size": 2}, {"batch_size": 1}])
OPTIMIZERS = st.sampled_from([{}, {}, {"momentum": 0.5}, {"weight_decay": 0.01, "proximal_mu": 0.1}])
FEATURES = st.sampled_from([64, 1, 13, 200])
HIDDEN = st.sampled_from([(64,), (), (1,), (33, 16)])
COUNTS = st.lists(st.integers(1, 3), min_size=6, max_size=12)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [3, pytest.param(60, marks=pytest.mark.full)])
def test_studies_of_clients_with_one_to_three_examples_equal_their_runs_alone(examples, tmp_path_factory):
    @settings(max_examples=examples, derandomize=True, database=None)
    @given(COUNTS, FEATURES, HIDDEN, AMOUNTS, OPTIMIZERS, st.sampled_from(["fedvarp", "scaffold", "feddyn"]))
    def check(counts, features, hidden, amount, optimizer, strategy):
        folder, rng = tmp_path_factory.mktemp("study"), np.random.default_rng(0)
        owners = np.arange(len(counts)).repeat(counts)
        x, y = rng.normal(size=(len(owners) + 10, features)).astype(np.float32), np.arange(len(owners) + 10) % 10
        np.savez(folder / "data.npz", x=x[10:], y=y[10:], client=owners, x_test=x[:10], y_test=y[:10])
        scenario = {
            "name": "tiny",
            "rounds": 4,
            "data": {"dataset": "npz", "path": str(folder / "data.npz"), "partition": {"kind": "natural"}},
            "model": {"name": "mlp", "hidden": list(hidden)} if hidden else {"name": "linear"},
            "client": {"kernel": "torch", "lr": 0.1} | amount | (optimizer if strategy == "fedvarp" else {}),
            "participation": {"kind": "bernoulli", "probabilities": 0.4},
            "evaluate": {"every": 4},
            "engine": {"kind": "serial", "nodes": 3},
        }
        assert_study_equals_single_runs(scenario, ["fedavg", strategy], 2, folder)

    check()
