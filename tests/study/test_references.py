"""The references `centralized` and `local` of a comparison."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, scenario_hash
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.tuning_options import read_tuning_request

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

ALL = ["fedavg", "centralized", "local"]
SCENARIO = {
    "name": "s",
    "rounds": 10,
    "engine": {"kind": "serial", "nodes": 1},
    "model": "linear-regression",
    "data": {"dataset": "table", "path": "rows.csv", "label": "y", "client": "site"},
    "task": {"score": "mse"},
    "client": {"local_steps": 5, "batch_size": 8, "lr": 0.03},
    "compare": ALL,
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_rows(sites, each, features=1, noise=1.0):
    """`noise` is one standard deviation, or one for each site."""
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(sites * each, features))).add_prefix("x")
    site = np.arange(len(rows)) % sites
    rows["y"] = rows.sum(axis=1) + np.broadcast_to(noise, sites)[site] * rng.normal(size=len(rows))
    rows.assign(site=site).to_csv("rows.csv", index=False)


def compare(seeds=1, out="study", **keys):
    return fedsim.compare(SCENARIO | keys, seeds=seeds, parallel=1, out=out)


def open_runs(study):
    return {entry.label: fedsim.open_run(entry.outcome.folder) for entry in study.entries}


def plan(**keys):
    scenario = from_dict(SCENARIO | keys)
    return plan_comparison(scenario, (0,), None, None, read_tuning_request(scenario), loads_data=True).parts[0]


@pytest.mark.parametrize("server", [{"average_rounds": 5}, pytest.param({}, marks=pytest.mark.full)], ids=str)
def test_fedavg_does_not_beat_centralized_on_iid_data(server):
    write_rows(20, 200, features=20)
    client = SCENARIO["client"] | {"lr": 0.1}
    error = compare(3, rounds=30, client=client, server=server, compare=ALL[:2]).table["test_mse"]
    assert error["centralized"] <= 1.05 * error["fedavg"]


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({}, 50),
        ({"participation": {"kind": "uniform", "size": 3}}, 15),
        ({"participation": {"kind": "full", "select": {"size": 2, "how": "oort"}}}, 10),
        ({"server": {"kind": "buffered", "buffer": 4}, "compare": ["fedbuff", "centralized"]}, 20),
        ({"client": {"local_epochs": 2, "batch_size": 8}}, 2 * 400 // 8),
        ({"client": {"local_steps": 5, "batch_size": 1000}, "participation": {"kind": "uniform", "size": 2}}, 5),
        ({"tune": {"grid": {"client.local_steps": [1, 20]}}}, 200),
        ({"compare": ["fedavg", {"name": "centralized", "client.batch_size": 16}]}, 25),
    ],
    ids=str,
)
def test_centralized_trains_on_the_examples_of_a_cohort(keys, steps):
    write_rows(10, 50)
    assert plan(**keys).scenarios["centralized"].client.local_steps == steps


def test_centralized_keeps_the_average_model_of_the_scenario():
    write_rows(10, 50)
    assert plan(server={"average_rounds": 7}).scenarios["centralized"].server.average_rounds == 7


def test_a_reference_may_set_other_keys():
    write_rows(8, 50)
    entries = [{"name": name, "client": {"local_steps": 40}} for name in ("separate", "centralized", "local")]
    scenarios = plan(compare=entries).scenarios.values()
    assert [one.reference for one in scenarios] == [None, "centralized", "local"]
    assert {one.client.local_steps for one in scenarios} == {40}
    runs = open_runs(compare(rounds=3, compare=entries[:2]))
    assert runs["separate"].final["test_mse"] != runs["centralized"].final["test_mse"]


@pytest.mark.parametrize(("name", "keys"), [("centralized", {"pooled": True}), ("local", {"personal": "local"})])
def test_an_entry_with_its_own_protocol_is_an_ordinary_variant(name, keys):
    write_rows(8, 50)
    own = plan(compare=[{"name": name, **keys}]).scenarios[name]
    assert scenario_hash(own) == scenario_hash(from_dict(SCENARIO | keys))


def test_tuning_searches_only_the_keys_of_a_reference():
    write_rows(8, 50)
    grid = {"client.proximal_mu": [0, 0.1], "client.weight_decay": [0, 0.1]}
    searches = plan(tune={"budget": 20, "momentum": True, "grid": grid}).grid.searches
    assert searches["centralized"].keys == searches["local"].keys == ["client.lr", "client.weight_decay"]
    assert {"strategy.server_lr", "client.proximal_mu"} < {*searches["fedavg"].keys}


def test_centralized_is_scored_on_each_client_and_sends_nothing():
    write_rows(10, 200, noise=[10] + [1] * 9)
    study = compare(rounds=20, evaluate={"clients": "all"}, uplink={"codec": "float16"}, compare=ALL[:2])
    runs = open_runs(study)
    worst = study.table["client_mse_worst_decile"]
    assert worst["centralized"] == pytest.approx(worst["fedavg"], rel=0.1)
    assert runs["centralized"].clients["mse"].idxmax() == 0
    sent = study.rounds.query("label == 'centralized' and metric in ('bytes_up', 'bytes_down')")
    assert {*sent.value} == {0}


def test_centralized_does_not_train_on_held_out_clients():
    write_rows(10, 50)
    evaluate = {"clients": "all", "held_out": 0.3}
    runs = open_runs(compare(rounds=2, evaluate=evaluate))
    assert plan(evaluate=evaluate).scenarios["centralized"].load_data().num_examples.tolist() == [7 * 40]
    scored = [run.clients.filter(like="mse").notna().any(axis=1).tolist() for run in runs.values()]
    assert scored == [scored[0]] * 3
    assert sum(scored[0]) == 7


def test_centralized_rejects_fine_tuning_on_the_clients():
    write_rows(4, 50)
    with pytest.raises(ScenarioError, match=r"evaluate\.personal_epochs"):
        from_dict(SCENARIO | {"compare": [{"name": "centralized", "evaluate": {"clients": 2, "personal_epochs": 1}}]})


def test_local_does_not_wait_for_the_network():
    write_rows(20, 100)
    scores = [
        compare(out=f"study-{p}", participation={"kind": "bernoulli", "probabilities": p}, compare=["local"]).table
        for p in (1.0, 0.05)
    ]
    assert scores[0].loc["local", "personal_mse_mean"] == scores[1].loc["local", "personal_mse_mean"] < 1.5


def test_local_stops_before_it_overfits():
    write_rows(12, 50, features=36, noise=6.0)
    entries = ["local", {"name": "to the end", "personal": "local"}]
    client = {"local_steps": 15, "batch_size": 40, "lr": 0.02}
    error = compare(rounds=40, client=client, compare=entries).table["personal_mse_mean"]
    assert error["local"] < 0.7 * error["to the end"]


def test_local_loses_no_example_while_it_improves():
    write_rows(6, 100, features=5, noise=0.0)
    client = {"local_steps": 1, "batch_size": 100, "lr": 0.01}
    scores = compare(client=client, compare=["local", {"name": "plain", "personal": "local"}]).table
    assert scores.loc["local", "personal_mse_mean"] == scores.loc["plain", "personal_mse_mean"]


def test_all_entries_are_scored_on_the_same_hundred_clients():
    write_rows(150, 20, features=10)
    study = compare(rounds=8)
    runs = open_runs(study)
    scored = [{*run.clients.filter(like="mse").dropna().index} for run in runs.values()]
    assert scored == [scored[0]] * 3
    assert len(scored[0]) == 100
    assert {*runs["local"].clients.query("participations > 0").index} == scored[0]

    federated, central, alone = study.table["personal_mse_mean"]
    share = f"FedAvg closes {(alone - federated) / (alone - central):.0%}"
    views = [str(study), Path("study/table.md").read_text(), " ".join(fedsim.table("study").attrs["notes"])]
    for view in views:
        text = " ".join(view.split())
        assert share in text
        assert "100 of 150" in text
        assert "different participants" not in text
    assert study.table["personal_mse_worst_decile"].notna().all()


def test_without_test_examples_of_the_clients_all_are_scored_on_the_test_set():
    data = {"dataset": "digits", "clients": 20}
    study = compare(data=data, model="linear", task=None, client={"local_steps": 5, "lr": 0.5})
    local = study.entries[2].outcome
    assert local.final["personal_accuracy_mean"] == study.table.loc["local", "test_accuracy"]
    federated, central, alone = study.table["test_accuracy"]
    assert f"closes {(federated - alone) / (central - alone):.0%}" in " ".join(str(study).split())


def test_costs_and_shuffles_leave_the_references_out():
    write_rows(6, 50)
    keys = {"participation": {"kind": "uniform", "size": 2}, "devices": {"steps_per_s": 1}, "rounds": 4}
    study = fedsim.compare(SCENARIO | keys, seeds=1, parallel=1, out="study", target="within=2%")
    assert pd.read_csv("study/target.csv").method.tolist() == ["FedAvg"]
    assert [*study.curves_by_time_and_updates[0].runs] == ["fedavg"]
    fedsim.explain(SCENARIO | keys, seeds=1, parallel=1, out="study")
    assert len([*Path("study/schedules/runs").glob("*/summary.json")]) == 2


def test_equal_references_leave_no_gap():
    write_rows(4, 50)
    study = compare(client={"local_steps": 1, "lr": 0.0})
    assert "closes" not in str(study)
    assert "no gap" in " ".join(str(study).split())


def write_blobs(count):
    labels = np.arange(count) % 4
    features = np.random.default_rng(0).normal(size=(count, 4)) + 4 * np.eye(4)[labels]
    np.savez("rows.npz", x=features.astype("float32"), y=labels)
    return {"dataset": "npz", "path": "rows.npz"}


def test_local_gives_held_out_clients_no_score():
    data = write_blobs(400) | {"clients": 8, "test_per_client": 0.2}
    evaluate = {"clients": "all", "held_out": 0.25, "personal_epochs": 1}
    study = compare(data=data, model="linear", task={}, evaluate=evaluate, compare=["fedavg", "local"])
    metric = "personal_accuracy_held_out"
    assert [metric in run.summary["final"] for run in open_runs(study).values()] == [True, False]
    assert study.table[metric].isna().tolist() == [False, True]
    assert "Local: held-out clients never train" in Path("study/table.md").read_text()


def test_local_scores_a_hundred_of_ten_thousand_clients():
    data = write_blobs(100_000) | {"clients": 10_000}
    cohorts = {"kind": "uniform", "size": 10}
    study = compare(data=data, model="linear", task={}, rounds=1, participation=cohorts, compare=["fedavg", "local"])
    summary = open_runs(study)["local"].summary
    assert (summary["judged"]["clients"], summary["judged"]["of"]) == (100, 10_000)
    assert summary["final"]["num_never_seen"] == 0
