"""`fedsim explain` changes only who takes part when, and blames the right cause."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import fedsim
from fedsim.analysis.explanation import write_explanation_files
from fedsim.analysis.results.study_plan import read_plan
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.run_folder.reader import read_folder, read_settings
from tests.engine.matrix import full_except

N = 8
TOY = {
    "name": "toy",
    "rounds": 12,
    "data": {"dataset": "quadratic", "centers": [[-1.0]] * (N // 2) + [[1.0]] * (N // 2)},
    "model": {"name": "point", "init": [0.0]},
    "client": {"lr": 0.05, "local_steps": 1},
    "participation": {"kind": "markov", "probabilities": 0.5, "activation": 0.3},
    "evaluate": {"every": 1000},
    "engine": {"kind": "serial", "nodes": 1},
}
UNEQUAL = [0.9] * (N // 2) + [0.1] * (N // 2)
SCHEDULES = ["actual", "shuffled_rounds", "shuffled_clients", "full"]


@pytest.fixture
def explain(tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.study.comparison.explain.write_explanation_files", lambda explanation: None)
    return lambda changes, seeds=1, **options: fedsim.explain(
        TOY | changes, seeds=seeds, out=tmp_path / "out", parallel=1, **options
    )


def list_runs(explanation, position=0):
    return [comparison.entries[position].outcome for comparison in explanation.comparisons[""].values()]


def read_matrix(run):
    matrix = np.zeros((run.summary["rounds"], N), int)
    vectors = read_folder(run.folder).vectors
    for round, row in enumerate(matrix, 1):
        row[vectors[round]["participants"]] = 1
    return matrix


@pytest.mark.slow
@pytest.mark.parametrize(
    ("participation", "larger"),
    full_except(
        [
            ({"kind": "schedule", "cohorts": [[0, 1, 2, 3]] * 40 + [[4, 5, 6, 7]] * 40}, "timing"),
            ({"kind": "bernoulli", "probabilities": UNEQUAL}, "unequal participation"),
            ({"kind": "uniform", "size": 4}, ""),
        ],
        0,
        1,
    ),
)
def test_the_cause_that_a_process_has_gets_the_blame(participation, larger, explain):
    explanation = explain({"participation": participation, "rounds": 80}, seeds=None)
    row = explanation.table.loc["FedAvg"]
    assert row["larger"] == larger
    assert (f"the larger cost is {larger}" if larger else "do not decide") in str(explanation)
    scores = explanation.scores.pivot_table("score", "seed", "schedule")
    assert len(scores) == 5
    for cause, before, after in zip(["timing", "unequal_participation"], SCHEDULES, SCHEDULES[1:], strict=False):
        interval = stats.ttest_rel(scores[before], scores[after]).confidence_interval(1 - 0.05 / 3)
        assert (row[f"{cause}_low"], row[f"{cause}_high"]) == pytest.approx(tuple(interval))
        assert (interval.low > 0) == (cause == larger.replace(" ", "_"))


FLEETS = {
    "deadline, faults and groups": {
        "devices": {"steps_per_s": 3, "jitter": 1, "deadline_s": 1},
        "faults": {"crash": 0.2},
        "on_client_error": "drop",
        "groups": {
            "late": {"size": 3, "joins_at": 5, "client": {"local_steps": 2}},
            "early": {"leaves_at": 9, "participation": "full", "devices": {"steps_per_s": 2}},
        },
    },
    "invitations": {
        "participation": {"kind": "full", "select": {"how": "oldest", "size": 3}},
        "devices": {"invite": 2},
    },
    "gossip": {"strategy": {"name": "gossip", "preset": "churn"}},
    "attackers": {"attack": {"kind": "sign_flip", "clients": [0], "presence": "always"}},
}


@pytest.mark.slow
@pytest.mark.parametrize("changes", FLEETS.values(), ids=FLEETS)
def test_the_shuffles_keep_the_counts_and_sizes_of_the_repliers(changes, explain):
    runs = list_runs(explain(changes, full=True))
    actual, rounds, clients, full = map(read_matrix, runs)
    assert sorted(rounds.tolist()) == sorted(actual.tolist())
    assert clients.sum(axis=1).tolist() == rounds.sum(axis=1).tolist()
    assert actual.tolist() != rounds.tolist() != clients.tolist()
    assert full.all()
    if "groups" in changes:
        assert {read_settings(run.folder)["groups"]["late"]["client"]["local_steps"] for run in runs} == {2}


@pytest.mark.slow
@pytest.mark.parametrize("told", ["known", UNEQUAL], ids=["known", "listed"])
def test_a_rule_is_told_the_probabilities_of_each_schedule(told, explain):
    strategy = {"name": "fedavg", "normalise": "inverse_probability", "probabilities": told}
    changes = {"strategy": strategy, "participation": {"kind": "bernoulli", "probabilities": UNEQUAL}}
    runs = list_runs(explain(changes | {"model": {"name": "point", "init": [3.0]}}, full=True))
    for run, p in zip(runs, [UNEQUAL, UNEQUAL, 0.5, 1], strict=True):
        x = 3.0
        for row in read_matrix(run):
            x -= 0.05 * np.mean(row / p * (x - np.ravel(TOY["data"]["centers"])))
        assert run.final["distance"] == pytest.approx(abs(x), rel=1e-5)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_tuned_settings_held_out_clients_and_the_split_stay_as_in_a_comparison(explain, tmp_path):
    changes = {
        "rounds": 4,
        "data": {"dataset": "digits", "clients": N},
        "model": "linear",
        "strategy": "fedstale",
        "evaluate": {"held_out": 0.25, "clients": "all"},
        "tune": {"grid": {"client.lr": [1e-5, 0.3]}, "seeds": 1},
    }
    explanation = explain(changes, full=True)
    runs = list_runs(explanation)
    settings = [read_settings(run.folder) for run in runs]
    assert all(one["client"]["lr"] == 0.3 and one["data"] == settings[0]["data"] for one in settings)
    assert sum(map(read_matrix, runs)).any(axis=0).sum() == 6
    assert "tuned on the actual schedule" in str(explanation)
    assert explanation.table["small_cohorts"].item() == runs[3].final["test_accuracy"] - runs[2].final["test_accuracy"]
    (compared,) = fedsim.compare(TOY | changes, seeds=1, out=tmp_path / "compared", overwrite=True, parallel=1).entries
    assert compared.outcome.summary["params_sha256"] == runs[0].summary["params_sha256"]


@pytest.mark.slow
def test_the_command_writes_its_files_survives_divergence_and_reuses_runs(explain, tmp_path, monkeypatch, capsys):
    changes = {"compare": ["fedavg", {"name": "wild", "client": {"lr": 1e30}}], "across": {"rounds": [5, 6]}}
    first = explain(changes)
    monkeypatch.setattr("fedsim.study.comparison.explain.write_explanation_files", write_explanation_files)
    (tmp_path / "s.yaml").write_text(json.dumps(TOY | changes))
    code = main(["explain", str(tmp_path / "s.yaml"), "--seeds", "1", "--parallel", "1", "--out", str(first.folder)])
    assert code == first.exit_code != 0
    printed = capsys.readouterr().out
    assert "8 runs, 6 of them finished before" in printed
    assert "FedAvg, 5; wild, 5; " in printed
    assert "intervals). " in (first.folder / "explanation.md").read_text()
    assert "wild, 5: a score is missing" in printed
    scores = pd.read_csv(first.folder / "explanation.csv")
    assert [*scores] == ["method", "seed", "schedule", "score"]
    assert scores["schedule"].tolist() == SCHEDULES[:3] * 4
    assert scores["score"].isna().tolist() == scores["method"].str.startswith("wild").tolist()
    assert (first.folder / "explanation.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.ray
@pytest.mark.full
def test_a_cluster_gives_the_same_scores(explain, cluster, tmp_path):
    remote = fedsim.explain(TOY, seeds=1, engine={"kind": "ray", "address": cluster, "nodes": 1}, out=tmp_path / "ray")
    assert remote.exit_code == 0
    assert remote.scores.equals(explain({}, overwrite=True).scores)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize(
    "changes",
    [
        {"stop": {"metric": "distance", "target": 7}},
        {"stop": {"metric": "distance", "worse_than": [[2, 1]], "patience": 1}},
        pytest.param({"across": {"stop": [{"metric": "distance", "target": 7}]}}, marks=pytest.mark.full),
    ],
)
def test_no_run_stops_on_a_score_although_a_comparison_did(changes, explain, tmp_path):
    changes = changes | {"model": {"name": "point", "init": [9.0]}, "evaluate": {"every": 1}, "compare": ["fedavg"]}
    fedsim.compare(TOY | changes, seeds=1, out=tmp_path / "out", parallel=1)
    explanation = explain(changes)
    assert [run.summary["rounds"] for run in explanation.runs.values()] == [TOY["rounds"]] * 3
    assert "stop.metric" in str(explanation)


@pytest.mark.slow
@pytest.mark.full
def test_a_target_gives_random_rounds_no_cost_of_timing(explain):
    changes = {
        "rounds": 40,
        "data": {"dataset": "digits", "clients": 20, "partition": {"kind": "dirichlet", "alpha": 0.1}},
        "model": "linear",
        "client": {"local_steps": 5, "batch_size": 16, "lr": 0.3},
        "participation": {"kind": "uniform", "size": 3},
        "evaluate": {"every": 2},
        "stop": {"metric": "test_accuracy", "target": 0.8},
    }
    explanation = explain(changes, seeds=15)
    row = explanation.table.loc["FedAvg"]
    assert {run.summary["rounds"] for run in explanation.runs.values()} == {40}
    assert row["timing_low"] < 0 < row["timing_high"]


@pytest.mark.slow
def test_the_shuffles_of_a_run_out_of_budget_are_as_long_and_another_metric_scores_them(explain):
    changes = {"model": {"name": "point", "init": [9.0]}, "evaluate": {"every": 1}}
    explanation = explain(changes | {"stop": {"metric": "distance", "target": 7, "max_bytes": 150}}, metric="distance")
    runs = list_runs(explanation)
    (rounds,) = {run.summary["rounds"] for run in runs}
    assert rounds < TOY["rounds"]
    assert explanation.scores["score"].tolist() == [run.final["distance"] for run in runs]


def test_a_comparison_in_the_folder_keeps_its_baseline_its_seeds_and_its_table(explain, tmp_path, quick_studies):
    changes = {"rounds": 4, "compare": ["fedavg", "fedau"], "evaluate": {"every": 1}}
    out = tmp_path / "out"
    fedsim.compare(TOY | changes, seeds=2, baseline="fedau", last=2, out=out, parallel=1)
    plan = read_plan(out)
    table = fedsim.table(out)
    explain(changes)
    assert read_plan(out) == plan
    assert {entry.method for entry in plan.values() if entry.is_baseline} == {"FedAU"}
    assert fedsim.table(out).equals(table)


def test_without_absence_nothing_is_trained_again(explain):
    explanation = explain({"participation": "full"})
    assert len(explanation.runs) == 1
    assert explanation.table["timing"].item() == 0


@pytest.mark.slow
def test_every_schedule_is_scored_by_its_average_model(explain):
    explanation = explain({"server": {"average_rounds": 3}}, metric="distance")
    for run, score in zip(list_runs(explanation), explanation.scores["score"], strict=True):
        x = average = 0.0
        for round, row in enumerate(read_matrix(run), 1):
            x -= 0.05 * row @ (x - np.ravel(TOY["data"]["centers"])) / max(row.sum(), 1)
            average += max(1 / 3, 4 / (round + 3)) * (x - average)
        assert score == pytest.approx(abs(average), rel=1e-5)


@pytest.mark.parametrize("metric", ["sampling_variance", "probe_variance.this", "probe_variance", "virtual_s"])
def test_a_metric_that_cannot_score_the_shuffles_is_refused(metric, explain, tmp_path):
    with pytest.raises(ScenarioError, match=f"--metric: .*{metric}"):
        explain({"probe": {"every": 4}, "devices": {}}, metric=metric)
    assert not (tmp_path / "out").exists()


REFUSED = {
    "participation.select": {"participation": {"kind": "full", "select": {"how": "oort", "size": 2}}},
    "devices.late": {"devices": {"deadline_s": 1, "late": "partial"}},
    "server.kind": {"server": {"kind": "buffered", "buffer": 2, "concurrency": 4}, "strategy": "fedbuff"},
    "privacy.delta": {"privacy": {"kind": "local", "clip": 1, "noise": 1, "delta": 1e-5}},
    "topology.round_s": {
        "compare": ["fedavg", {"name": "gossip", "topology": {"kind": "edges", "path": "contacts.csv", "round_s": 1}}]
    },
    "asynchronous.interval": {"strategy": {"name": "gossip", "asynchronous": {"interval": [1, 3]}}},
    "strategy.options": {
        "strategy": {"name": "stock", "flower": "FedAvg", "options": {"fraction_train": 0.5}},
        "engine": {"kind": "serial", "nodes": N},
    },
}


@pytest.mark.parametrize("key", REFUSED)
def test_a_shuffle_that_would_change_something_else_is_refused(key, explain, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "contacts.csv").write_text("source,target,time\n" + "".join(f"{k},{k + 1},{k}\n" for k in range(N - 1)))
    with pytest.raises(ScenarioError, match=f"{key}: `explain`"):
        explain(REFUSED[key])
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_the_total_cost_has_its_own_interval(explain):
    explanation = explain({}, seeds=3, full=True, metric="distance")
    scores = explanation.scores.pivot(index="seed", columns="schedule", values="score")
    (row,) = explanation.table.itertuples()
    # Bonferroni's correction covers three costs, their total and one difference.
    interval = stats.ttest_1samp(scores.actual - scores.full, 0).confidence_interval(1 - 0.05 / 5)
    assert row.total == pytest.approx(row.timing + row.unequal_participation + row.small_cohorts)
    assert (row.total_low, row.total_high) == pytest.approx(tuple(interval))
    assert str(explanation).splitlines()[1].endswith("total")


@pytest.mark.parametrize("method", ["FedAvg", "FedVARP"])
def test_the_manuals_table_of_the_phones_follows_from_its_scores(method):
    docs = Path(__file__).parents[2] / "docs"
    runs = pd.read_csv(docs / "cards/real-fleet-explanation.csv")
    scores = runs[runs.method == method].pivot(index="seed", columns="schedule", values="score")
    cells = [method, f"{scores.actual.mean():.3f}"]
    for gains in (scores.shuffled_rounds - scores.actual, scores.shuffled_clients - scores.shuffled_rounds):
        # Bonferroni's correction covers two costs and their difference, for two methods.
        low, high = stats.ttest_1samp(gains, 0).confidence_interval(1 - 0.05 / 6)
        cells += [f"{gains.mean():+.3f}", f"[{low:+.3f},", f"{high:+.3f}]"]
    assert cells in [line.split() for line in (docs.parent / "scenarios/cards/benchmark.md").read_text().splitlines()]
