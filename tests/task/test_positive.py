"""`task.positive` names the positive class, and `pos_weight: balanced` weights it."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.metrics import average_precision_score, f1_score, recall_score

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.class_names import list_classes
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.positive_class import put_positive_second
from fedsim.scenario import from_dict, scenario_hash
from tests.task.helpers import IMAGES, ROWS, build
from tests.task.imbalanced import METRICS, describe, make_activities, make_payments

WEIGHTED = {"kind": "bce", "pos_weight": 8}
TORCH = {"kind": "torch.nn:BCEWithLogitsLoss", "pos_weight": [8]}


@pytest.mark.parametrize("loss", [WEIGHTED, "cross_entropy", TORCH], ids=str)
def test_the_loss_the_metrics_and_predict_follow_the_positive_class(loss, tmp_path, caplog):
    rows = make_payments()
    task = {"loss": loss, "metrics": ["f1_binary", *METRICS], "positive": "fraud"}
    run = fedsim.run(describe(tmp_path, rows, task=task), out=tmp_path / "run")
    predicted = fedsim.open_run(run.folder).predict(rows)
    is_fraud = rows.label == "fraud"
    due = {
        "test_f1_binary": f1_score(is_fraud, predicted.prediction == "fraud"),
        "test_recall": recall_score(is_fraud, predicted.prediction == "fraud"),
        "test_average_precision": average_precision_score(is_fraud, predicted.probability_fraud),
    }
    assert {name: run.final[name] for name in due} == pytest.approx(due, abs=1e-6)
    assert due["test_average_precision"] > 0.5
    assert (due["test_recall"] > 0.8) == (loss != "cross_entropy")
    assert run.summary["classes"]["positive"] == "fraud"
    assert "task.positive" not in caplog.text


@pytest.mark.parametrize(
    ("rare", "common", "task", "is_refused"),
    [
        ("fraud", "legit", {"metrics": ["f1_binary"]}, True),
        ("fraud", "legit", {"loss": WEIGHTED}, True),
        ("fraud", "legit", {"loss": TORCH}, True),
        ("fraud", "legit", {"loss": "bce", "metrics": ["f1"]}, True),
        ("fraud", "legit", {"score": "recall"}, True),
        ("fraud", "legit", {"metrics": ["f1", "f1_macro", "balanced_accuracy"]}, False),
        ("theft", "legit", {"loss": WEIGHTED, "metrics": ["f1_binary"]}, True),
        ("theft", "no theft", {"loss": WEIGHTED, "metrics": ["f1_binary"]}, False),
    ],
)
def test_a_run_names_its_positive_class_or_asks_for_it(rare, common, task, is_refused, tmp_path):
    scenario = from_dict(describe(tmp_path, make_payments(rare, common), task=task))
    if is_refused:
        with pytest.raises(ScenarioError, match=f"task.positive: '{rare}'"):
            build_experiment(scenario)
    else:
        assert f"positive class {max(rare, common)}" in build_experiment(scenario).task_choice.describe()


@pytest.mark.parametrize("task", [{}, {"loss": WEIGHTED}], ids=str)
def test_the_positive_class_enters_the_hash(task, tmp_path):
    rows = make_payments(0, 1)
    scenarios = [from_dict(describe(tmp_path, rows, task={**task, "positive": name})) for name in (None, 0, 1)]
    assert len({scenario_hash(scenario) for scenario in scenarios}) == 3


POOLED = {"client": None, "test_path": None, "clients": 4, "partition": {"kind": "dirichlet", "alpha": 1.0}}


@pytest.mark.parametrize("keys", [{"data": POOLED}, {"data": {"test_path": None}, "validation": 0.3}], ids=str)
def test_renaming_the_classes_changes_no_score(keys, tmp_path):
    results = []
    for rare, common in (("fraud", "legit"), ("theft", "legit"), (0, 1), (7, -1), (False, True)):
        task = {"loss": {"kind": "bce", "pos_weight": "balanced"}, "metrics": ["f1", *METRICS], "positive": rare}
        scenario = describe(tmp_path, make_payments(rare, common), task=task, evaluate={"clients": "all"}, **keys)
        run = fedsim.run(scenario, out=tmp_path / "run", overwrite=True)
        assert run.classes.index[1] == rare
        results.append((run.final, run.summary["params_sha256"], run.classes.to_numpy().tolist()))
    assert all(result == results[0] for result in results)


def test_entries_with_other_positive_classes_share_no_data_and_are_not_ranked(tmp_path, quick_studies):
    entries = [{"name": name, "strategy": "fedavg", "task": {"positive": name}} for name in ("fraud", "legit")]
    scenario = describe(tmp_path, make_payments(), task={"score": "recall"}, data=POOLED)
    study = fedsim.compare(scenario | {"compare": entries}, seeds=1, out=tmp_path / "study", parallel=1)
    alone = fedsim.run(scenario | {"task": {"score": "recall", "positive": "legit"}}, out=tmp_path / "run")
    assert study.entries[1].outcome.summary["params_sha256"] == alone.summary["params_sha256"]
    assert "task.positive" in str(study)
    assert study.difference_notes == {"legit": "different data"}
    assert not study._results.runs.find_doubts("test_loss")


def test_classes_change_places_after_an_ignored_label_and_in_a_built_in_table():
    y = np.arange(200) % 3 - 1
    data = build(ROWS, y, task={"ignore_index": -1, "positive": 0}).data
    assert list_classes(data) == [1, 0]
    np.testing.assert_array_equal(data.y, np.array([1, 0, -100])[y])
    swapped = put_positive_second(replace(data, values=None, applied_encoding={"classes": ["e", "p"]}), "e")
    assert list_classes(swapped) == ["p", "e"]
    np.testing.assert_array_equal(swapped.y, np.where(y < 0, -100, y))


@pytest.mark.parametrize(
    ("rows", "task"),
    [
        (make_payments(), {"positive": "Fraud"}),
        (make_activities(), {"positive": "running"}),
        (make_payments(1, 0), {"positive": 1, "loss": "mse"}),
    ],
)
def test_a_positive_class_without_a_meaning_is_refused(rows, task, tmp_path):
    with pytest.raises(ScenarioError, match=r"task\.positive"):
        build_experiment(from_dict(describe(tmp_path, rows, task=task)))


@pytest.mark.parametrize("kind", ["classes", "labels", "masks"])
def test_balanced_weights_count_the_known_training_targets(kind):
    x = IMAGES if kind == "masks" else ROWS
    y = ({"classes": x[:, 0], "labels": ROWS[:, :3] - [0, 0.5, 9], "masks": x[:, :1]}[kind] > 0.8).astype(int)
    y[::7] = -1
    experiment = build(x, y, task={"loss": {"kind": "bce", "pos_weight": "balanced"}, "ignore_index": -1})
    trained = y[experiment.data.order].reshape(-1, 3 if kind == "labels" else 1)
    due = [(column == 0).sum() / (column == 1).sum() if 1 in column else 1 for column in trained.T]
    assert experiment.task.loss.pos_weight == pytest.approx(due)
    assert f"pos_weight {due[0]:.3g}" in experiment.task_choice.describe()


def test_dp_sgd_refuses_balanced_weights(tmp_path):
    privacy = {"kind": "dp_sgd", "clip": 1.0, "noise": 1.0}
    task = {"loss": {"kind": "bce", "pos_weight": "balanced"}}
    with pytest.raises(ScenarioError, match=r"task\.loss\.pos_weight"):
        from_dict(describe(tmp_path, make_payments(), task=task, privacy=privacy))
