"""A run has the same bits alone and in a study, also with the tiny batches for which MKL has special code."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import fedsim
from fedsim.clients.kernels.lanes import batching, dense_layers
from fedsim.clients.kernels.lanes.joining_check import is_joining_exact
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from tests.clients.fakes import ragged
from tests.clients.test_streams import assert_as_alone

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


def build_lanes(trainer, cohorts):
    params = trainer.create_initial_model()
    return [lane for ids in cohorts for lane in trainer.lane_splitter.split_into_lanes(params, np.array(ids), 1)]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [40, pytest.param(1500, marks=pytest.mark.full)])
def test_joined_lanes_of_clients_with_one_to_three_examples_equal_separate_lanes(examples):
    cohorts = st.lists(st.sets(st.integers(0, 5), min_size=1, max_size=3).map(sorted), min_size=2, max_size=9)

    @settings(max_examples=examples, derandomize=True, database=None)
    @given(COUNTS, FEATURES, HIDDEN, AMOUNTS, OPTIMIZERS, cohorts)
    def check(counts, features, hidden, amount, optimizer, cohorts):
        work = LocalTrainingConfig(lr=0.1, **amount, **optimizer)
        trainer = Trainer(Mlp(hidden=hidden or (9,)), work, ragged((features,), np.array(counts)), 1)
        assert_as_alone(build_lanes(trainer, cohorts))

    check()


def build_lanes_with_rates(rates, cohorts, data, model, **work):
    trainers = [Trainer(model, LocalTrainingConfig(lr=rate, **work), data, 1) for rate in rates]
    return [lane for trainer, ids in zip(trainers, cohorts, strict=True) for lane in build_lanes(trainer, [ids])]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, pytest.param(200, marks=pytest.mark.full)])
def test_joined_lanes_with_different_rates_equal_separate_lanes(examples):
    cohort = st.sets(st.integers(0, 5), min_size=1, max_size=4).map(sorted)
    runs = st.lists(st.tuples(st.sampled_from([0.3, 1.0, 0.05, 0.0]), cohort), min_size=4, max_size=8)

    @settings(max_examples=examples, derandomize=True, database=None)
    @given(COUNTS, st.sampled_from([1, 7]), FEATURES, HIDDEN, AMOUNTS, runs)
    def check(counts, factor, features, hidden, amount, runs):
        data = ragged((features,), factor * np.array(counts))
        model = Mlp(hidden=hidden) if hidden else Linear()
        assert_as_alone(build_lanes_with_rates(*zip(*runs, strict=True), data, model, **amount))

    check()


@pytest.fixture
def batches(monkeypatch):
    """The number of lanes in each batch that trains. The check forgets its answers."""
    sizes, train = [], batching._train_lanes_as_one_batch

    def record(lead, part, pool):
        sizes.append(len(part))
        return train(lead, part, pool)

    monkeypatch.setattr(batching, "_train_lanes_as_one_batch", record)
    is_joining_exact.cache_clear()
    yield sizes
    is_joining_exact.cache_clear()


def spoil(monkeypatch, owner, name):
    """Make a function round differently if it gets one client with two examples."""
    function = getattr(owner, name)

    def spoiled(first, second, *more, **options):
        result = function(first, second, *more, **options)
        if len(first) == 1 and 2 in (*first.shape, *second.shape):
            (first if result is None else result).mul_(1 + 2**-23)
        return result

    monkeypatch.setattr(owner, name, spoiled)


@pytest.mark.parametrize(
    ("owner", "name", "momentum"),
    [
        (torch, "bmm", 0.0),
        (torch, "bmm", 0.5),
        (torch.Tensor, "baddbmm_", 0.0),
    ],
)
def test_only_lanes_whose_products_would_change_stay_separate(owner, name, momentum, batches, monkeypatch):
    spoil(monkeypatch, owner, name)
    work = LocalTrainingConfig(local_steps=2, momentum=momentum)
    trainer = Trainer(Mlp(hidden=(16,)), work, ragged((8,), np.array([2, 2, 16, 16])), 1)
    assert_as_alone(build_lanes(trainer, [[0], [1], [2], [3]]))
    assert batches == [1, 1, 2]


@pytest.mark.parametrize(
    ("work", "is_exact", "expected"),
    [
        ({}, True, [3]),
        ({}, False, [1, 2]),
        ({"momentum": 0.5}, True, [1, 2]),
    ],
)
def test_rates_share_a_batch_only_if_that_keeps_the_bits(work, is_exact, expected, batches, monkeypatch):
    add_product = dense_layers.Update.add_product

    def spoiled(update, index, *factors):
        add_product(update, index, *factors)
        if update.rates:
            update.stacked.weights[index].mul_(1 + 2**-23)

    if not is_exact:
        monkeypatch.setattr(dense_layers.Update, "add_product", spoiled)
    data, cohorts = ragged((8,), np.full(4, 16)), [[0, 1], [0, 1], [2, 3]]
    assert_as_alone(build_lanes_with_rates([0.3, 0.1, 0.3], cohorts, data, Mlp(hidden=(16,)), local_steps=2, **work))
    assert sorted(batches) == expected
