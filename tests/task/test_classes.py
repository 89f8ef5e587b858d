"""`run.classes`, the pictures of it, and the new metrics in whole runs."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from sklearn.metrics import precision_recall_fscore_support

import fedsim
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.classes import chart_run_classes, chart_study_classes
from fedsim.analysis.views.dashboard import Drawing
from fedsim.cli import main
from fedsim.clients.evaluation import Evaluator
from fedsim.metrics.class_scores import ClassScores
from fedsim.metrics.events import RunEnded
from fedsim.metrics.sinks.console import format_run_result
from fedsim.service.pages import build_run_page
from fedsim.store.database import Store
from tests.task.helpers import ROWS, train
from tests.task.imbalanced import METRICS, describe, make_activities, score_with_scikit_learn

KINDS = {"two classes": 2, "one output": 2, "many classes": 5, "labels": 4}


def draw_run(kind, seed, **keys):
    """Return a scenario whose test set lacks a class, has unknown targets, and has a client without positives."""
    rng = np.random.default_rng(seed)
    width = KINDS[kind]
    x = rng.normal(size=(240, width)).astype("f")
    scores = x + rng.normal(size=x.shape) - 0.8 * np.arange(width)
    y = (scores > 0).astype(int) if kind == "labels" else scores.argmax(1)
    owners = np.arange(240) % 4
    y[160::4] = 0
    if kind == "labels":
        y[160:, 3] = 0
    elif kind == "many classes":
        y[:5] = range(5)
        y[160:][y[160:] == 2] = 0
    y[5:][rng.random(y[5:].shape) < 0.15] = -1
    arrays = {"x": x, "y": y, "client": owners}
    data = {name: part[:160] for name, part in arrays.items()} | {f"{n}_test": part[160:] for n, part in arrays.items()}
    loss = "bce" if kind in ("one output", "labels") else "cross_entropy"
    scenario = {
        "name": "drawn",
        "seed": seed,
        "rounds": 3,
        "model": "linear",
        "data": {"dataset": data},
        "client": {"lr": 0.5, "local_steps": 5, "batch_size": 16},
        "task": {"loss": loss, "metrics": METRICS, "score": METRICS[seed % 4], "ignore_index": -1},
        "evaluate": {"clients": "all", "batch_size": int(rng.integers(1, 90)), "every": 3},
        "engine": {"kind": "serial", "nodes": 2},
    }
    return scenario | keys, x[160:], np.where(y < 0, -100, y)[160:], owners[160:]


def assert_equals_scikit_learn(run, x, y, owners):
    with torch.no_grad():
        logits = run.load_model()(torch.tensor(x)).numpy()
    due = score_with_scikit_learn(logits, y)
    assert {name: run.final[f"test_{name}"] for name in METRICS} == pytest.approx(due, abs=1e-6, nan_ok=True)
    name = run.summary["judged"]["metric"]
    own = [score_with_scikit_learn(logits[owners == client], y[owners == client])[name] for client in range(4)]
    np.testing.assert_allclose(run.clients[name], own, atol=1e-6)
    assert run.final[f"client_{name}_mean"] == pytest.approx(np.nanmean(own), abs=1e-6)
    if y.ndim == 2:
        pairs = [(y[:, k], (logits[:, k] > 0).astype(int), 1) for k in range(y.shape[1])]
    else:
        predicted = logits.argmax(1) if logits.shape[1] > 1 else (logits[:, 0] > 0).astype(int)
        pairs = [(y, predicted, k) for k in range(max(2, logits.shape[1]))]
    rows = [
        np.ravel(precision_recall_fscore_support(a[a >= 0], b[a >= 0], labels=[k], zero_division=np.nan))[[3, 1, 0]]
        for a, b, k in pairs
    ]
    np.testing.assert_allclose(run.classes[["test_examples", "recall", "precision"]], rows, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_its_clients_and_its_classes_equal_scikit_learn(kind, tmp_path):
    for seed in range(4):
        scenario, *test = draw_run(kind, seed)
        assert_equals_scikit_learn(fedsim.run(scenario, out=tmp_path / str(seed)), *test)


def test_hosts_give_the_same_classes(two_hosts, tmp_path, monkeypatch):
    hosts = "fedsim.engine.experiment.host_evaluation.EvaluationOnWorkers.should_evaluate_on_hosts"
    scenario, *test = draw_run("many classes", 3)
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    monkeypatch.setattr(hosts, lambda *_: True)
    run = fedsim.run(scenario | {"engine": two_hosts | {"nodes": 2}}, out=tmp_path / "hosts")
    assert_equals_scikit_learn(run, *test)
    assert run.summary["classes"] == serial.summary["classes"]


@pytest.mark.parametrize("keys", [{"strategy": {"name": "gossip"}}, {"server": {"average_rounds": 2}}], ids=str)
def test_the_classes_are_those_of_the_saved_model(keys, tmp_path):
    scenario, *test = draw_run("many classes", 0, **keys)
    run = fedsim.run(scenario, out=tmp_path / "run")
    assert_equals_scikit_learn(run, *test)
    assert run.classes.training_share.sum() == pytest.approx(1)


def test_clustered_models_are_averaged_as_in_the_test_score(tmp_path):
    run = fedsim.run(draw_run("many classes", 0, strategy={"name": "ifca", "clusters": 2})[0], out=tmp_path / "run")
    assert run.classes.recall.mean() == pytest.approx(run.final["test_balanced_accuracy"])


def test_a_resumed_run_has_the_same_classes(tmp_path):
    scenario, *_ = draw_run("labels", 1, checkpoint={"every": 1})
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    fedsim.run(scenario | {"rounds": 1}, out=tmp_path / "parts")
    for _ in range(2):
        resumed = fedsim.resume(tmp_path / "parts", rounds=3, data__dataset=scenario["data"]["dataset"])
        assert resumed.summary["classes"] == whole.summary["classes"]


def describe_absent_runners(folder, **keys):
    rows = make_activities()
    rows["site"] = np.where(rows.label == "running", 3, rows.site % 3)
    participation = {"kind": "bernoulli", "probabilities": [1, 1, 1, 1e-9]}
    return rows, describe(folder, rows, participation=participation, **keys)


def test_a_class_of_absent_clients_is_named_and_drawn_first_without_a_further_pass(tmp_path, monkeypatch):
    passes = []
    run_batches = Evaluator._run_test_batches
    monkeypatch.setattr(Evaluator, "_run_test_batches", lambda *given: passes.append(1) or run_batches(*given))
    rows, scenario = describe_absent_runners(tmp_path, rounds=12, strategy={"name": "fedavg", "weights": "examples"})
    run = fedsim.run(scenario, out=tmp_path / "run")
    assert len(passes) == len(run.rounds.query("metric == 'test_loss'"))
    classes = fedsim.open_run(run.folder).classes
    assert classes.test_examples.to_dict() == rows.label.value_counts().to_dict()
    assert classes.data_share.to_dict() == pytest.approx(rows.label.value_counts(normalize=True).to_dict())
    present = rows[rows.site < 3].label.value_counts(normalize=True)
    assert classes.training_share.to_dict() == pytest.approx({"running": 0, **present})
    assert classes.recall["running"] == classes.training_share["running"] == 0
    assert np.isnan(classes.precision["running"])
    assert run.summary["classes"]["never_predicted"] == ["running"]
    lines = format_run_result(None, RunEnded(run=run.id, status="completed", summary=run.summary))
    assert any(line.endswith("running") for line in lines)
    many = {"classes": {"never_predicted": [*range(200)]}}
    assert "188 more" in format_run_result(None, RunEnded(run=run.id, status="completed", summary=many))[-1]
    with Store(run.store) as store:
        (chart,) = (one for one in build_run_page(store, run.id, Drawing())["charts"] if "class" in one["title"])
    ordered = classes.sort_values("training_share")
    assert [label.split()[0] for label in chart["labels"]] == list(ordered.index)
    assert chart["values"] == pytest.approx(list(ordered.recall))


@pytest.mark.slow
def test_the_reports_of_a_study_draw_each_method(tmp_path):
    _, scenario = describe_absent_runners(tmp_path, compare=["fedavg", "fedavgm"])
    study = fedsim.compare(scenario, seeds=2, out=tmp_path / "study", parallel=1)
    (plot,) = chart_study_classes(study._results)
    assert plot.y.ticks[3].startswith("running")
    for mark, label in zip(plot.marks, study.labels, strict=True):
        runs = [fedsim.open_run(entry.outcome.folder) for entry in study.entries if entry.label == label]
        mean = sum(run.classes.recall for run in runs) / 2
        np.testing.assert_allclose(mark.x, mean[[tick.split()[0] for tick in plot.y.ticks.values()]])
    assert 'id="recall-by-class"' in (study.folder / "comparison.html").read_text("utf-8")
    assert main(["report", str(study.folder), "--out", str(tmp_path / "report.html")]) == 0
    assert 'id="recall-by-class"' in (tmp_path / "report.html").read_text("utf-8")


@pytest.mark.parametrize("count", [3, 200])
def test_seeds_with_other_rare_classes_are_averaged_by_rank(count, tmp_path):
    run = train(tmp_path, ROWS, (ROWS[:, 0] > 0).astype(int))
    with Store(run.store) as store:
        (row,) = store.runs([run.id])
    rows = []
    for seed in range(2):
        shares = np.roll(np.linspace(0, 1, count), seed)
        scores = ClassScores([*range(count)], shares, shares, np.ones(count), shares, shares)
        rows.append(replace(row, run=str(seed), seed=seed, summary=row.summary | {"classes": scores.to_section()}))
    plots = chart_study_classes(Results.from_repeats(RunSet(None, rows)))
    assert len(plots) == (2 if count == 3 else 1)
    np.testing.assert_allclose(plots[-1].marks[0].y, np.linspace(0, 1, count).reshape(min(count, 10), -1).mean(1))


@pytest.mark.parametrize("section", [None, 3, {"names": 3}, {"names": ["a"], "correct": [1, 2]}, {"names": [], "x": 1}])
def test_a_malformed_summary_draws_nothing(section):
    assert not [*chart_run_classes({"classes": section})]


def test_a_regression_and_an_untrained_global_model_have_no_classes(tmp_path, caplog):
    assert train(tmp_path, ROWS, ROWS[:, 0], client__lr=0.1).classes.empty
    assert "by class" in caplog.text
    assert train(tmp_path, ROWS, (ROWS[:, 0] > 0).astype(int), personal={"method": "local"}).classes.empty
