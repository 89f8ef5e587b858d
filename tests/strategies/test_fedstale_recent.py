"""fedstale_recent against its formula."""

import numpy as np
import pytest

import fedsim
from fedsim.engine.experiment import build_experiment
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale_recent import FedStaleRecent
from tests.flower.superlink import CENTERS, SuperLink, deploy, descend
from tests.strategies.scripted import population, run_scripted
from tests.strategies.through_yaml import run_trajectory

EXAMPLE = """
name: example
data: {dataset: quadratic, centers: [[0.0], [2.0], [6.0]]}
model: {name: point, init: [4.0]}
client: {local_steps: 1, lr: 0.5}
participation: {kind: schedule, cohorts: [[0], [1, 2], [], [0, 1], [0, 2], [1]]}
strategy: {name: fedstale_recent, max_age: 2}
"""


def run_plain_loop(cohorts, a, gradient, x, rate, beta=0.5, max_age=10, cutoff=50):
    intervals = [[] for _ in a]
    waited = np.zeros(len(a))
    stored = {}
    for t, cohort in enumerate(cohorts, start=1):
        w = [np.mean(lengths) if lengths else 1.0 for lengths in intervals]
        h = {i: -rate(t) * g for i, (when, g) in stored.items() if t - when <= max_age}
        stored |= {i: (t, gradient(x, i)) for i in cohort}
        if len(cohort):
            new = sum(a[i] * w[i] * (-rate(t) * gradient(x, i) - beta * h.get(i, 0)) for i in cohort)
            old = sum(a[i] * h[i] for i in h)
            x = x + new / sum(a[i] * w[i] for i in cohort) + beta * old / sum(a[i] for i in {*h, *cohort})
        waited += 1
        for i in range(len(a)):
            if i in cohort or waited[i] == cutoff:
                intervals[i].append(waited[i])
                waited[i] = 0
    return x


def draw_cohorts(generator, count, rounds):
    probabilities = generator.uniform(0.1, 0.7, count)
    return [np.flatnonzero(generator.random(count) < probabilities).tolist() if t % 5 else [] for t in range(rounds)]


def test_the_worked_example(tmp_path):
    expected = [2, 2.666667, 2.666667, 2.333333, 2.722222, 2.583333]
    assert run_trajectory(EXAMPLE, 6, tmp_path) == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(
    ("seed", "options"),
    [
        *enumerate(
            [{}, {"max_age": 1}, {"max_age": 3, "cutoff": 4}, {"beta": 0}, {"beta": 1, "cutoff": 1, "max_age": 2}]
        )
    ],
)
def test_a_run_equals_a_plain_loop(seed, options, tmp_path):
    generator = np.random.default_rng(seed)
    sizes = generator.integers(2, 9, 6)
    owner = np.repeat(np.arange(6), sizes)
    x = generator.normal(size=(len(owner), 2)).astype(np.float32)
    y = (owner + generator.normal(size=len(owner))).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=y, client=owner, x_test=x + 1, y_test=y)
    invited = draw_cohorts(generator, 6, 30)
    scenario = {
        "name": "loop",
        "seed": seed,
        "rounds": 30,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
        "model": {"name": "linear-regression"},
        "client": {"local_epochs": 1, "batch_size": 16, "lr": 0.05, "lr_decay": 0.9},
        "participation": {"kind": "schedule", "cohorts": invited},
        "faults": {"nan": 0.2},
        "on_client_error": "drop",
        "strategy": {"name": "fedstale_recent", "weights": "examples", **options},
        "engine": {"kind": "serial", "nodes": 3},
    }
    run = fedsim.run(scenario, out=tmp_path / "run")
    vectors = read_folder(run.folder).vectors
    replied = [vectors[t]["participants"].tolist() for t in range(1, 31)]
    assert replied != invited

    def gradient(params, client):
        rows = np.column_stack([x[owner == client], np.ones(sizes[client])])
        return 2 * rows.T @ (rows @ params - y[owner == client]) / len(rows)

    start = build_experiment(from_dict(scenario)).trainer.create_initial_model()
    expected = run_plain_loop(replied, sizes, gradient, start, lambda t: 0.05 * 0.9 ** (t - 1), **options)
    with np.load(run.folder / "params.npz") as params:
        assert np.concatenate([array.ravel() for array in params.values()]) == pytest.approx(expected, abs=2e-6)


def test_dp_sgd_spends_the_epsilon_that_it_spends_with_fedavg(tmp_path):
    scenario = {
        "name": "private",
        "rounds": 4,
        "data": {"dataset": "synthetic", "clients": 4, "examples": 20},
        "model": {"name": "mlp", "hidden": [2]},
        "client": {"local_steps": 1, "batch_size": 5, "lr": 0.1},
        "participation": {"kind": "uniform", "size": 2},
        "privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 2.0, "delta": 1e-5},
    }
    recent, plain = (fedsim.run(scenario, strategy=name, out=tmp_path / name) for name in ("fedstale_recent", "fedavg"))
    assert recent.final["dp_epsilon"] == plain.final["dp_epsilon"] > 0


def test_without_both_remedies_it_is_fedavg():
    generator = np.random.default_rng(0)
    deltas = generator.normal(size=(21, 5, 3))
    setting = population(5, weights=generator.dirichlet(np.ones(5))), draw_cohorts(generator, 5, 20)
    recent, plain = (
        run_scripted(rule, *setting, lambda t, client: deltas[t, client], size=3)[0]
        for rule in (FedStaleRecent(beta=0, cutoff=1, weights="examples"), FedAvg(weights="examples"))
    )
    np.testing.assert_allclose(recent, plain, atol=1e-6)


def test_a_server_app_follows_the_formula_across_a_restart_and_saves_only_recent_updates(tmp_path):
    cohorts = [[0, 1, 2], [1], [0], [0, 2], [0], [1], [1]]
    nodes = {t: {5 + client: client for client in cohort} for t, cohort in enumerate(cohorts, start=1)}
    for first, last, kept in (1, 4, ["update-0-4", "update-2-4"]), (5, 7, ["update-1-7"]):
        grid = SuperLink(nodes[first], "partition-id", descend)
        model = deploy(grid, "fedstale_recent", last, nodes, max_age=2, out=tmp_path, min_available_nodes=1)
        assert sorted(file.stem for file in tmp_path.glob("checkpoints/update-*")) == kept
    expected = run_plain_loop(cohorts, np.ones(3), lambda x, i: x - CENTERS[i], np.zeros(3), lambda t: 0.25, max_age=2)
    assert model == pytest.approx(expected, abs=1e-6)
