"""An undefined score is never a number or a crash, and two definitions of `f1` are not ranked as one."""

from dataclasses import replace

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.comparison import build_answer
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.store.run_folders import read_row
from tests.task.helpers import ROWS, train
from tests.task.imbalanced import describe, make_payments

PAYMENTS = make_payments("theft", "no theft")
LEGIT = PAYMENTS[PAYMENTS.label == "no theft"]
CLIENTS = {"clients": "all", "every": 2}
BLIND = {"kind": "cross_entropy", "class_weights": [1, 0]}


@pytest.mark.parametrize("score", ["f1_binary", "recall", "average_precision"])
def test_a_client_without_positives_is_left_out(score, tmp_path):
    is_ill = (PAYMENTS.site < 3) & (PAYMENTS.index % 5 == 0)
    rows = PAYMENTS.assign(label=is_ill.astype(int), a=4.0 * is_ill - 2 + 0.1 * PAYMENTS.a)
    run = fedsim.run(describe(tmp_path, rows, task={"score": score}, evaluate=CLIENTS), out=tmp_path / "run")
    assert run.final["test_accuracy"] == 1
    assert run.final[f"client_{score}_mean"] == run.final[f"client_{score}_worst_decile"] == 1


def test_a_label_without_positives_is_named(tmp_path):
    y = (ROWS[:, :3] > [0, 0, 9]).astype(int)
    run = train(tmp_path, ROWS, y, task={"metrics": ["f1_macro", "recall"]})
    assert "f1_macro, recall" in run.summary["limits"]["no_positives"]


def test_a_precision_that_loses_its_value_does_not_keep_an_earlier_one(tmp_path):
    rows = PAYMENTS.assign(site=PAYMENTS.index % 10)
    participation = {"kind": "bernoulli", "probabilities": np.linspace(0.5, 1, 10).tolist()}
    keys = {"task": {"loss": BLIND, "score": "precision"}, "evaluate": CLIENTS, "participation": participation}
    run = fedsim.run(describe(tmp_path, rows, rounds=20, **keys), out=tmp_path / "run")
    for name in ("test_precision", "client_precision_mean", "client_precision_worst_decile", "client_precision_p1"):
        values = run.rounds.query("metric == @name").value
        assert np.isfinite(values.iloc[0]), name
        assert np.isnan([values.iloc[-1], run.final[name]]).all(), name
    assert "no_positive_predictions" in run.summary["limits"]


@pytest.mark.slow
def test_every_view_of_a_study_without_positives_says_that_its_score_is_undefined(tmp_path):
    task = {"score": "recall", "metrics": ["f1_binary"]}
    scenario = describe(tmp_path, PAYMENTS, LEGIT, task=task, evaluate=CLIENTS, compare=["fedavg", "fedavgm"])
    study = fedsim.compare(scenario, seeds=2, out=tmp_path / "study", parallel=1, metric="client_recall_mean")
    assert study.exit_code == 0
    assert study._main.metric == "client_recall_mean"
    assert study.table["test_recall"].isna().all()
    assert not (study.table["test_f1_binary"] > 0).any()
    assert "undefined" in str(study)
    assert "f1_binary" in str(study)
    table = fedsim.table(study.folder, metric="test_recall", format="md")
    assert "undefined" in table
    assert "diverged" not in table
    with pytest.raises(ScenarioError, match="undefined"):
        fedsim.figure(study.folder)


@pytest.mark.slow
def test_tuning_and_a_search_rank_an_undefined_trial_last(tmp_path, caplog, quick_studies):
    scenario = describe(tmp_path, PAYMENTS, task={"loss": BLIND, "score": "precision"}, rounds=20, validation=0.3)
    rates = {"client.lr": [1.0, 1e-6]}
    study = fedsim.compare(scenario, ["fedavg"], seeds=1, out=tmp_path / "study", parallel=1, tune=rates)
    assert study.tuning.best_settings_by_method["fedavg"].values["client.lr"] == 1e-6
    assert "(1 undefined)" in (study.folder / "table.md").read_text()
    assert sum("undefined" in text and "trials" in text for text in caplog.messages) == 1
    search = {"search": "random", "trials": 8, "seed": [0], **rates}
    sweep = fedsim.sweep(scenario | {"sweep": search}, out=tmp_path / "sweep", parallel=1)
    assert {trial.status for trial in sweep.scorer.trials.values()} == {"finished", "undefined"}
    assert sweep.best["client.lr"] == 1e-6


@pytest.mark.parametrize("metric", ["f1", "f1_macro"])
def test_two_definitions_of_f1_are_not_ranked(metric, tmp_path, quick_studies):
    weighted = {"name": "weighted", "strategy": "fedavg", "task": {"loss": {"kind": "bce", "pos_weight": 2.5}}}
    scenario = describe(tmp_path, PAYMENTS, task={"metrics": [metric]}, compare=["fedavg", weighted])
    study = fedsim.compare(scenario, seeds=2, out=tmp_path / "study", parallel=1)
    is_mixed = metric == "f1"
    assert ("f1_binary" in str(study)) == is_mixed
    assert any(note.endswith("f1_macro.") for note in build_answer(study, 80).notes) == is_mixed
    assert fedsim.table(study.folder)[f"test_{metric}", "best"].any() != is_mixed
    rows = [read_row(str(entry.outcome.folder)) for entry in study.entries]
    stored = [replace(row, summary={**row.summary, "definitions": None}) for row in rows]
    assert len(RunSet(None, stored).find_doubts(f"test_{metric}")) == 4 * is_mixed
    assert not RunSet(None, stored[::2]).find_doubts(f"test_{metric}")


def test_a_comparison_names_the_classes_that_a_method_never_predicts(tmp_path, quick_studies):
    blind = {"name": "blind", "strategy": "fedavg", "task": {"loss": BLIND}}
    balanced = {"loss": {"kind": "cross_entropy", "class_weights": [1, 8]}}
    scenario = describe(tmp_path, PAYMENTS, task=balanced, rounds=20, compare=["fedavg", blind])
    study = fedsim.compare(scenario, seeds=2, out=tmp_path / "study", parallel=1)
    (note,) = (note for note in build_answer(study, 80).notes if "never predicts" in note)
    assert note.startswith("blind")
    assert "theft" in note


@pytest.mark.parametrize("command", ["run", "sweep"])
def test_progress_lines_call_a_score_undefined(command, tmp_path, capsys):
    keys = {"sweep": {"client.lr": [0.1]}} if command == "sweep" else {}
    path = tmp_path / "rare.yaml"
    path.write_text(yaml.safe_dump(describe(tmp_path, PAYMENTS, LEGIT, task={"score": "recall"}, **keys)), "utf-8")
    assert main([command, str(path), "--out", str(tmp_path / "out")]) == 0
    text = "".join(capsys.readouterr())
    assert "test recall undefined" in text
    assert "nan" not in text.split()
