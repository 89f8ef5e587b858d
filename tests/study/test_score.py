"""`task.score` names the metric that counts, and every view follows it."""

import json
from io import StringIO
from pathlib import Path

import pandas as pd
import pytest
from rich.console import Console
from sqlalchemy import update

import fedsim
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.study_plan import read_plan
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.metrics.main_metric import choose_main_metric
from fedsim.metrics.sinks.console import ConsoleSink
from fedsim.scenario import from_dict
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.queries import choose_headline_metrics
from tests.task.imbalanced import describe, make_activities

pytestmark = pytest.mark.usefixtures("quick_studies")

BOTH = ["f1_macro", "accuracy"]
SCORED = {"metrics": ["accuracy", "f1_macro"], "score": "f1_macro"}
STUDY = {"seeds": 2, "compare": ["fedavg"], "participation": {"kind": "bernoulli", "probabilities": 0.5}}


@pytest.fixture
def scenario(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.study.comparison.explain.write_explanation_files", lambda explanation: None)
    return lambda **keys: describe(tmp_path, make_activities(), **keys)


def read_tuned_metrics(folder):
    return set(pd.read_csv(f"{folder}/tuning.csv")["metric"])


@pytest.mark.parametrize(
    ("task", "title"),
    [({"metrics": ["f1_macro"]}, "test f1 macro"), (SCORED, "test f1 macro"), ({"score": "recall"}, "test recall")],
)
@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_lines_show_the_score(scenario, task, title, is_terminal):
    from fedsim.engine.run.run import execute_run

    console = Console(file=StringIO(), force_terminal=is_terminal, width=40, _environ={})
    execute_run(from_dict(scenario(task=task)), out="run", sinks=[ConsoleSink(console)])
    lines = [line for line in console.file.getvalue().splitlines() if "round 4/4" in line]
    assert title in lines[-1].partition("completed")[0]


def test_the_score_is_measured_and_scores_the_clients_and_stops_the_run(scenario):
    keys = {"task": {"score": "balanced_accuracy"}, "evaluate": {"every": 1, "clients": "all"}, "stop": {"target": 0.3}}
    run = fedsim.run(scenario(**keys, rounds=50), out="run")
    assert {"test_accuracy", "client_balanced_accuracy_mean"} <= run.final.keys()
    assert run.status == "stopped"
    assert "test_balanced_accuracy" in run.summary["reason"]
    assert run.plot().axes[0].get_title(loc="left").startswith("test balanced accuracy")


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"task": {"score": "f1_marco"}}, "task.score.*f1_macro"),
        ({"task": {"score": "r2"}}, "task.score"),
        ({"task": {"score": "r2", "loss": "cross_entropy"}}, "task.score"),
        ({"task": {"score": "recall"}, "stop": {"target": 90}}, "stop.target"),
        ({"stop": {"target": 0.9}}, "stop.metric"),
    ],
)
def test_a_score_that_cannot_count_is_refused(scenario, keys, key):
    with pytest.raises(ScenarioError, match=key):
        build_experiment(from_dict(scenario(**keys)))


def test_runs_that_disagree_on_their_score_are_ranked_as_without_one():
    final = {"test_accuracy": 0.9, "test_recall": 0.5, "test_loss": 1.0}
    recall, loss = ({"score": name, "final": final} for name in ("test_recall", "test_loss"))
    assert choose_main_metric([recall, {"final": final}]) == "test_recall"
    assert choose_main_metric([loss]) == "test_loss"
    assert choose_main_metric([recall, loss]) == "test_accuracy"
    assert choose_main_metric([recall, {"final": {"test_accuracy": 0.8}}]) == "test_accuracy"
    assert choose_main_metric([recall | {"final": final | {"personal_recall_mean": 0.6}}]) == "personal_recall_mean"


def test_the_dashboard_follows_the_score_before_and_after_a_run_ends(scenario, capsys):
    run = fedsim.run(scenario(task=SCORED), out="run")
    assert main(["runs", "--store", run.store]) == 0
    assert "f1" in capsys.readouterr().out
    with Store(run.store) as store:
        for _ in range(2):
            assert choose_headline_metrics(store, [run.id]) == {run.id: "test_f1_macro"}
            assert RunSet(store, store.runs([run.id])).main_metric == "test_f1_macro"
            with store.write_transaction() as connection:
                connection.execute(update(schema.runs).values(summary="{}", status="running"))


@pytest.mark.slow
def test_a_study_is_tuned_ranked_and_tabulated_by_the_score(scenario, caplog):
    keys = scenario(task=SCORED, tune={"budget": 3}, **STUDY)
    study = fedsim.compare(keys, out="study", parallel=1, target="0.3")
    assert read_tuned_metrics("study") == {"test_f1_macro"}
    assert json.loads((study.folder / "comparison.json").read_text())["main_metric"] == "test_f1_macro"
    assert study.target.metric == "test_f1_macro"
    assert fedsim.table("study").columns[0][0] == "test_f1_macro"
    assert "f1 macro" in fedsim.table("study", target="0.3", format="md")
    assert fedsim.explain(keys, out="study", parallel=1).measure.metric == "test_f1_macro"
    assert "task.score" not in caplog.text
    fedsim.compare(keys, out="study", parallel=1, metric="test_accuracy")
    assert read_tuned_metrics("study") == {"test_accuracy"}
    fedsim.compare(keys | {"tune": {"budget": 3, "metric": "test_loss"}}, out="study", parallel=1)
    assert read_tuned_metrics("study") == {"test_loss"}


@pytest.mark.slow
def test_a_search_optimizes_the_score(scenario):
    sweep = {"search": "random", "trials": 2, "client.lr": [0.1, 1.0]}
    result = fedsim.sweep(scenario(task=SCORED, sweep=sweep), out="sweep", parallel=1, target="0.3")
    assert result.scorer.metric == result._target.metric == "test_f1_macro"


@pytest.mark.parametrize(("metric", "main"), [(None, "test_f1_macro"), ("test_accuracy", "test_accuracy")])
def test_the_first_metric_ranks_a_study_unless_another_is_named(scenario, metric, main):
    keys = scenario(task={"metrics": BOTH}, **STUDY | {"seeds": 1})
    assert fedsim.compare(keys, out="study", parallel=1, metric=metric)._main.metric == main


def test_a_target_without_a_name_needs_a_score(scenario):
    with pytest.raises(ScenarioError, match="--target"):
        fedsim.compare(scenario(**STUDY), out="study", target="0.3")


@pytest.mark.slow
def test_explain_tunes_as_compare_does_and_leaves_the_metric_of_the_study(scenario):
    keys = scenario(task={"metrics": BOTH}, tune={"budget": 3}, **STUDY)

    def read_choices():
        return {(entry.metric, entry.target) for entry in read_plan(explained.folder).values() if entry.is_current}

    explained = fedsim.explain(keys, out="study", parallel=1, metric="test_f1_macro")
    assert read_tuned_metrics("study") == {"test_f1_macro"}
    assert read_choices() == {("", "")}
    compared = fedsim.compare(keys, out="study", parallel=1, metric="test_f1_macro", target="0.3")
    assert all(entry.outcome.was_reused for entry in compared.entries)

    def read_results():
        files = [path for pattern in ("comparison.*", "table.*", "tuning.*") for path in Path("study").glob(pattern)]
        return {path: path.read_bytes() for path in files}, fedsim.table("study", format="md"), read_plan(Path("study"))

    before = read_results()
    for metric, used in (("test_loss", "test_loss"), (None, "test_f1_macro")):
        again = fedsim.explain(keys, out="study", parallel=1, metric=metric)
        assert (again.measure.metric, again.folder) == (used, compared.folder)
        assert read_results() == before
        assert read_choices() == {("test_f1_macro", "test_f1_macro=0.3")}
    (apart,) = Path("study/schedules").glob("tuned-for-*")
    assert read_tuned_metrics(apart) == {"test_loss"}


def test_a_branch_may_change_the_score(scenario):
    fedsim.run(scenario(), out="run")
    branch = fedsim.branch("run", out="branch", rounds=6, **{"task.score": "recall"})
    whole = fedsim.run(scenario(rounds=6, task={"score": "recall"}), out="whole")
    assert branch.summary["score"] == "test_recall"
    assert branch.final["test_recall"] == whole.final["test_recall"]
