"""`clustered` with its authors' procedure, against their numbers and a plain loop."""

import numpy as np
import pytest
from scipy.cluster.hierarchy import fclusterdata

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict, load
from fedsim.strategies.clusters.clustered import Clustered
from tests.strategies.test_fedstale_recent import draw_cohorts

PRESET = {"name": "clustered", "preset": "yeganeh2022"}
POINTS = {
    "name": "points",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0], [8.0], [10.0]], "curvature": [1.0, 2.0, 1.0, 3.0]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_epochs": 1, "lr": 0.1},
    "strategy": PRESET | {"after": 2, "distance": 3, "step_schedule": {"kind": "linear", "rounds": 6, "min": 0.19}},
}
AUTHORS = {
    2: [4.5475],
    3: [2.803027, 7.199717],
    4: [2.612357, 7.473451],
    5: [2.478104, 7.659893],
    6: [2.389797, 7.7795],
}
"""By round, from iwan933/mlmi-federated-learning, commit 40290620."""
NETWORK = """
from torch import nn

def build():
    return nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1))
"""


def read_arrays(run):
    with np.load(run.folder / "params.npz") as arrays:
        return dict(arrays)


@pytest.mark.parametrize("rounds", AUTHORS)
def test_it_gives_the_authors_numbers(rounds, tmp_path):
    arrays = read_arrays(fedsim.run(POINTS, rounds=rounds, out=tmp_path / "run"))
    names = ["point"] if rounds == 2 else [f"cluster.{k}.point" for k in arrays["cluster"][[0, 2]]]
    assert [arrays[name].item() for name in names] == pytest.approx(AUTHORS[rounds], abs=2e-6)


def test_the_step_size_is_the_authors():
    rule = Clustered(preset="yeganeh2022")
    expected = [1, 1, *(1 - 0.54 * (r - 1) / 1280 for r in (41, 700, 1320))]
    assert [rule.get_server_lr_factor(r) for r in (1, 40, 41, 700, 1320)] == pytest.approx(expected)
    assert (rule.weights, Clustered(preset="yeganeh2022", cluster_by="updates").cluster_by) == ("examples", "updates")


@pytest.mark.parametrize(("seed", "distance", "count"), [(0, 3.0, 2), (1, 100.0, 1)])
def test_a_run_with_empty_rounds_and_failures_equals_a_plain_loop(seed, distance, count, tmp_path):
    generator = np.random.default_rng(seed)
    sizes = generator.integers(4, 9, 9)
    owner = np.repeat(np.arange(9), sizes)
    x = generator.normal(size=(len(owner), 2)).astype(np.float32)
    y = (8 * (owner % 2) + generator.normal(size=len(owner))).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=y, client=owner, x_test=x + 1, y_test=y)
    available = draw_cohorts(generator, 9, 20)
    scenario = {
        "name": "loop",
        "seed": seed,
        "rounds": 20,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
        "model": {"name": "linear-regression"},
        "client": {"local_epochs": 1, "batch_size": 16, "lr": 0.05},
        "participation": {"kind": "schedule", "cohorts": available},
        "faults": {"nan": 0.2},
        "on_client_error": "drop",
        "strategy": PRESET | {"after": 4, "distance": distance, "clients_per_cluster": 2},
        "engine": {"kind": "serial", "nodes": 3},
    }
    run = fedsim.run(scenario, out=tmp_path / "run")
    vectors = read_folder(run.folder).vectors
    replied = [vectors[t]["participants"].tolist() for t in range(1, 21)]

    def train(params, client, epochs):
        rows = np.column_stack([x[owner == client], np.ones(sizes[client])])
        for _ in range(epochs):
            params = params - 0.05 * 2 * rows.T @ (rows @ params - y[owner == client]) / len(rows)
        return params

    labels = np.ones(9, int)
    models = {1: build_experiment(from_dict(scenario)).trainer.create_initial_model()}
    invited = []
    for t, cohort in enumerate(replied, start=1):
        if t == 5:
            trained = np.array([train(models[1], client, 3) for client in range(9)])
            labels = fclusterdata(trained, distance, "distance", method="ward")
            models = {k: np.average(trained[labels == k], axis=0, weights=sizes[labels == k]) for k in set(labels)}
        invited.append(sum(min(2, np.sum(labels[available[t - 1]] == k)) for k in models))
        assert set(cohort) <= set(available[t - 1])
        for k, model in models.items():
            if members := [client for client in cohort if labels[client] == k]:
                assert len(members) <= 2
                mean = np.average([train(model, client, 1) for client in members], axis=0, weights=sizes[members])
                models[k] = model + (1 if t <= 4 else 1 - 0.54 * (t - 1) / 1280) * (mean - model)
    assert len(models) == count
    assert 0 in invited
    assert 0 < sum(map(len, replied)) < sum(invited) < sum(map(len, available))
    assert (run.rounds.query("metric == 'bytes_down'")["value"] / 12).tolist() == invited
    arrays = read_arrays(run)
    for client in range(9):
        prefix = f"cluster.{arrays['cluster'][client]}." if count > 1 else ""
        found = np.concatenate([arrays[f"{prefix}layers.0.{name}"].ravel() for name in ("weight", "bias")])
        assert found == pytest.approx(models[labels[client]], abs=1e-5)


@pytest.mark.slow
def test_state_sees_the_batch_statistics_that_reset_discards(tmp_path):
    # The clients differ by a shift of their inputs, which batch normalization hides from the gradients.
    owner = np.repeat(np.arange(4), 4)
    y = np.tile(np.arange(4, dtype=np.float32) + 0.25, 4)
    x = (y + 50 * (owner % 2))[:, None].astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=y, client=owner, x_test=x + 0.5, y_test=y)
    (tmp_path / "net.py").write_text(NETWORK)

    def train(buffers, **options):
        scenario = {
            "name": "norm",
            "rounds": 2,
            "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
            "model": {"name": f"{tmp_path}/net.py:build", "buffers": buffers},
            "client": {"local_epochs": 1, "lr": 0.01},
            "strategy": PRESET | {"after": 1, **options},
        }
        return read_arrays(fedsim.run(scenario, out=tmp_path / f"{buffers}{len(options)}"))

    reset, averaged = train("reset"), train("average")
    assert reset["cluster"][0] == reset["cluster"][2] != reset["cluster"][1] == reset["cluster"][3]
    assert "cluster" not in train("reset", cluster_by="updates")
    shifted = f"cluster.{reset['cluster'][1]}"
    assert (reset[f"{shifted}.0.running_mean"], reset[f"{shifted}.0.running_var"]) == (0, 1)
    # One common round, three epochs and one more round, each with the momentum 0.1.
    assert averaged[f"{shifted}.0.running_mean"] == pytest.approx(51.75 + (2.675 - 51.75) * 0.9**4)
    assert reset[f"{shifted}.1.weight"] == averaged[f"{shifted}.1.weight"]


@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_run_is_bitwise_identical(stop, tmp_path):
    scenario = POINTS | {"strategy": POINTS["strategy"] | {"clients_per_cluster": 1}, "checkpoint": {"every": 1}}
    scenario |= {"devices": {"jitter": 0.3}}
    resumed = fedsim.resume(fedsim.run(scenario, rounds=stop, out=tmp_path / "short").folder, rounds=6)
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    for key in ("params_sha256", "schedule_hash", "final"):
        assert resumed.summary[key] == whole.summary[key]


@pytest.mark.slow
def test_hosts_give_bitwise_identical_results(two_hosts, tmp_path):
    scenario = POINTS | {"strategy": POINTS["strategy"] | {"clients_per_cluster": 1}}
    serial = fedsim.run(scenario, engine={"kind": "serial", "nodes": 2}, out=tmp_path / "serial")
    hosted = fedsim.run(scenario, engine=two_hosts | {"nodes": 2}, out=tmp_path / "hosts")
    assert hosted.summary["params_sha256"] == serial.summary["params_sha256"]


def test_an_explicit_default_overrides_the_preset_in_a_stored_scenario(tmp_path):
    scenario = POINTS | {"strategy": POINTS["strategy"] | {"cluster_start": "common", "clients_per_cluster": None}}
    rule = load(fedsim.run(scenario, rounds=1, out=tmp_path / "run").folder / "scenario.yaml").strategy
    assert rule == from_dict(scenario).strategy != from_dict(POINTS).strategy


@pytest.mark.parametrize(
    ("more", "key"),
    [
        ({"strategy": {"name": "clustered", "clusters": 2}}, "strategy.after"),
        ({"participation": {"kind": "full", "select": {"size": 2}}}, "strategy.clients_per_cluster"),
        ({"devices": {"invite": 1.5}}, "strategy.clients_per_cluster"),
        ({"strategy": PRESET | {"inner": {"name": "fedstale"}}}, "strategy.clients_per_cluster"),
        ({"personal": {"method": "ditto"}}, "strategy.clustering_epochs"),
    ],
)
def test_conflicts_are_rejected(more, key):
    with pytest.raises(ScenarioError, match=key):
        from_dict(POINTS | more)
