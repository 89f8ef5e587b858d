"""Clustered strategies: client assignment, independent updates of each model, and the case of one cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.cluster.hierarchy import fclusterdata
from sklearn.metrics import adjusted_rand_score

import fedsim
from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.results.vectors import read_cluster_assignments
from fedsim.analysis.views.run import chart_clusters
from fedsim.core import ScenarioError
from fedsim.engine.run.run import resume
from fedsim.optimizers.schedules.linear import Linear
from fedsim.scenario import from_dict
from fedsim.strategies.clusters.clustered import Clustered

from .cases import mark_full_except

POINTS = {
    "name": "points",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [8.0], [0.0], [8.0]]},
    "model": {"name": "point", "init": [2.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "engine": {"kind": "serial"},
}
SPLIT = {"name": "clustered", "after": 2, "clusters": 2}


def opposite() -> dict[str, Any]:
    """Return digits for eight clients, of which the last four have neighboring labels swapped."""
    partition: dict[str, Any] = {"kind": "iid"}
    for label in range(0, 10, 2):
        partition = {"kind": "label_swap", "share": 0.5, "who": "last", "labels": [label, label + 1], "of": partition}
    return {"dataset": "digits", "clients": 8, "partition": partition, "test_per_client": 0.2}


DIGITS = {
    "name": "opposite",
    "rounds": 10,
    "data": opposite(),
    "model": {"name": "linear"},
    "client": {"local_steps": 5, "batch_size": 32, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "engine": {"kind": "serial"},
}


def models(scenario: dict[str, Any], folder: Path) -> dict[str, np.ndarray]:
    """Return what a run leaves in params.npz."""
    with np.load(fedsim.run(scenario, out=folder).folder / "params.npz") as arrays:
        return dict(arrays)


def test_clusters_match_scipy() -> None:
    rows = np.array([[0.0, 0.1], [4.0, 4.2], [0.3, 0.0], [9.0, 0.5], [4.1, 3.8], [8.7, 0.0]])
    for options, cut, criterion in (
        ({"distance": 2.0}, 2.0, "distance"),
        ({"distance": 7.0}, 7.0, "distance"),
        ({"clusters": 2}, 2, "maxclust"),
        ({"distance": 0.1, "clusters": 3}, 3, "maxclust"),
    ):
        found, _ = Clustered(after=1, **options).compute_clusters(rows)
        assert (found + 1).tolist() == fclusterdata(rows, cut, criterion, method="ward").tolist()


def test_common_model_splits_into_one_model_per_cluster(tmp_path: Path) -> None:
    # x: 2, 3, 3.5 together; then halfway to 0, and to 8, in each of two rounds
    arrays = models(POINTS | {"strategy": SPLIT}, tmp_path / "run")
    assert arrays["cluster"].tolist() in ([0, 1, 0, 1], [1, 0, 1, 0])
    low, high = (float(arrays[f"cluster.{arrays['cluster'][client]}.point"].item()) for client in (0, 1))
    assert (low, high, float(arrays["point"].item())) == (3.5 / 4, 8 - 4.5 / 4, (3.5 / 4 + 8 - 4.5 / 4) / 2)


def test_step_size_decays_linearly_after_the_split(tmp_path: Path) -> None:
    rule = Clustered(after=10, clusters=2, step_schedule=Linear(rounds=54, min=0.46))
    np.testing.assert_allclose(
        [rule.get_server_lr_factor(round) for round in (1, 10, 11, 12, 38, 65, 99)], [1, 1, 1, 0.99, 0.73] + 2 * [0.46]
    )
    schedule = {"kind": "linear", "rounds": 1, "min": 0.46}
    arrays = models(POINTS | {"strategy": SPLIT | {"step_schedule": schedule}}, tmp_path / "run")
    mine = arrays[f"cluster.{arrays['cluster'][0]}.point"].item()
    assert mine == pytest.approx(3.5 / 2 * (1 - 0.46 / 2), rel=1e-6)  # the whole way to the mean, then 0.46 of it


@pytest.mark.slow
def test_cluster_assignments_are_stored_and_drawn(tmp_path: Path) -> None:
    run = fedsim.run(POINTS | {"strategy": SPLIT}, out=tmp_path)
    with open_database_for_reading(str(tmp_path)) as store:
        assignments = read_cluster_assignments(store, run.summary["run"])
    assert assignments is not None
    assert assignments.cluster_ids.shape[0] == 4
    assert render_panels_png("", [*chart_clusters("ours", assignments)]).startswith(b"\x89PNG")


def test_each_client_selects_the_model_with_the_lowest_loss(tmp_path: Path) -> None:
    start = {"model": {"name": "point", "init": [[3.0], [3.5]]}, "rounds": 2}
    arrays = models(POINTS | start | {"strategy": {"name": "ifca", "clusters": 2}}, tmp_path / "run")
    assert arrays["cluster"].tolist() == [0, 1, 0, 1]
    assert [arrays[f"cluster.{k}.point"].item() for k in (0, 1)] == [3 / 4, 8 - 4.5 / 4]


@pytest.mark.parametrize("inner", ["mifa", "fedvarp", "fedstale", "scaffold"])
@pytest.mark.slow
def test_stored_updates_of_other_clusters_are_not_used(inner: str, tmp_path: Path) -> None:
    # With full participation, these rules average. A mean over all stored updates would pull the clusters together.
    arrays = models(POINTS | {"strategy": SPLIT | {"inner": {"name": inner}}}, tmp_path / "run")
    low, high = (arrays[f"cluster.{arrays['cluster'][client]}.point"].item() for client in (0, 1))
    if inner == "scaffold":  # controls are those of the common model in the first round apart
        assert low < 2 < 6 < high
    else:
        assert (low, high) == (3.5 / 4, 8 - 4.5 / 4)


@pytest.mark.parametrize("inner", [{"name": "scaffold"}, {"name": "amplified_scaffold", "period": 10}])
@pytest.mark.slow
def test_control_variates_of_other_clusters_are_not_used(inner: dict[str, Any], tmp_path: Path) -> None:
    late = {"rounds": 19, "client": {"local_steps": 2, "lr": 0.3}, "strategy": SPLIT | {"after": 11, "inner": inner}}
    arrays = models(POINTS | late, tmp_path / "run")
    low, high = (arrays[f"cluster.{arrays['cluster'][client]}.point"].item() for client in (0, 1))
    assert (low, high) == pytest.approx((0.0, 8.0), abs=0.02)


def test_a_cluster_is_fedavg_over_its_clients_exactly(tmp_path: Path) -> None:
    everybody = {"participation": {"kind": "full"}, "rounds": 8}
    arrays = models(DIGITS | everybody | {"strategy": SPLIT | {"after": 4}}, tmp_path / "clusters")
    theirs = np.flatnonzero(arrays["cluster"] == 0).tolist()
    cohorts = 4 * [[*range(8)]] + 4 * [theirs]
    alone = models(
        DIGITS | {"rounds": 8, "participation": {"kind": "schedule", "cohorts": cohorts}}, tmp_path / "alone"
    )
    assert len(theirs) == 4
    assert all(arrays[f"cluster.0.{name}"].tobytes() == value.tobytes() for name, value in alone.items())


@pytest.mark.parametrize("strategy", [SPLIT, {"name": "ifca"}])
@pytest.mark.slow
def test_one_cluster_equals_the_inner_rule(strategy: dict[str, Any], tmp_path: Path) -> None:
    inner = {"name": "fedstale", "beta": 0.3}
    one = fedsim.run(DIGITS | {"strategy": {**strategy, "clusters": 1, "inner": inner}}, out=tmp_path / "one")
    plain = fedsim.run(DIGITS | {"strategy": inner}, out=tmp_path / "plain")
    assert (one.folder / "params.npz").read_bytes() == (plain.folder / "params.npz").read_bytes()
    assert one.summary["final"] == plain.summary["final"]


@pytest.mark.slow
@pytest.mark.full
def test_opposite_labels_form_two_clusters_with_higher_accuracy(tmp_path: Path) -> None:
    rules = {"clustered": SPLIT | {"after": 4}, "ifca": {"name": "ifca", "clusters": 2}, "fedavg": {"name": "fedavg"}}
    evaluation = {"rounds": 12, "evaluate": {"every": 6, "clients": "all", "personal_epochs": 1}}
    found: dict[str, list[float]] = {name: [] for name in rules}
    for seed in (1, 2, 3):
        for name, strategy in rules.items():
            run = fedsim.run(
                DIGITS | evaluation | {"seed": seed, "strategy": strategy}, out=tmp_path / f"{name}-{seed}"
            )
            found[name].append(run.summary["final"]["personal_accuracy_mean"])
            if name == "clustered":
                last = run.summary
            if name != "fedavg":
                with np.load(run.folder / "params.npz") as arrays:
                    assert adjusted_rand_score([0, 0, 0, 0, 1, 1, 1, 1], arrays["cluster"]) == 1.0
    for name in ("clustered", "ifca"):
        assert paired_difference(found[name], found["fedavg"]).low > 0
    bare = fedsim.run(DIGITS | {"rounds": 12, "seed": 3, "strategy": rules["clustered"]}, out=tmp_path / "bare")
    assert bare.summary["params_sha256"] == last["params_sha256"]  # personal training leaves no trace
    with open_database_for_reading(str(tmp_path / "bare")) as store:
        read = read_cluster_assignments(store, last["run"])
    assert read is not None
    assert read.cluster_ids.shape == (8, 2)
    assert render_panels_png("", [*chart_clusters("ours", read)]).startswith(b"\x89PNG")


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize(
    "strategy", mark_full_except({"clustered": SPLIT, "ifca": {"name": "ifca", "clusters": 3}}, "clustered")
)
def test_worker_processes_and_resuming_give_identical_results(strategy: Any, tmp_path: Path) -> None:
    scenario = DIGITS | {"rounds": 5, "strategy": {**strategy, "inner": {"name": "fedstale"}}}
    whole = fedsim.run(scenario, out=tmp_path / "whole").summary["params_sha256"]
    hosts = fedsim.run(scenario | {"engine": {"kind": "processes", "hosts": 2}}, out=tmp_path / "hosts")
    assert hosts.summary["params_sha256"] == whole
    for last in (1, 3):  # before and after the split
        fedsim.run(scenario | {"rounds": last, "checkpoint": {"every": last}}, out=tmp_path / str(last))
        assert resume(tmp_path / str(last), rounds=5).summary["params_sha256"] == whole


@pytest.mark.parametrize(
    ("strategy", "others", "message"),
    [
        ({"name": "clustered", "after": 2}, {}, "strategy: .*distance"),
        (SPLIT | {"inner": {"name": "gossip"}}, {}, r"inner\.name: must be one of .*got 'gossip'"),
        (SPLIT | {"inner": {"name": "mimic"}}, {}, r"inner\.name: .*clusters"),
        (
            SPLIT | {"inner": {"name": "fedavg", "correction": {"name": "fedadmm"}}},
            {},
            r"inner\.correction: .*clusters",
        ),
        (
            SPLIT | {"inner": {"name": "fedstale", "probabilities": [0.5] * 8}},
            {},
            r"inner\.probabilities: ",
        ),
        (
            SPLIT | {"inner": {"name": "fedstale", "beta": "auto"}},
            {"participation": {"kind": "uniform", "size": 2}},
            "indep",
        ),
        (SPLIT | {"weights": "examples"}, {}, r"weights: .*inner\.weights"),
        (SPLIT, {"engine": {"kind": "flower"}}, r"engine\.kind: clustered "),
        (SPLIT, {"probe": {"every": 2}}, "probe: "),
        (
            {"name": "ifca", "clusters": 3},
            POINTS | {"model": {"name": "point", "init": [[1.0], [2.0]]}},
            r"models \(3\), got 2",
        ),
    ],
)
def test_unsupported_settings_are_rejected(strategy: Any, others: dict[str, Any], message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        from_dict(DIGITS | others | {"strategy": strategy})
