"""The metrics for imbalanced data equal scikit-learn's, and are NaN where they are undefined."""

from functools import reduce

import numpy as np
import pytest
import torch
from sklearn.metrics import precision_recall_fscore_support

import fedsim
from fedsim.core import TargetSpec
from fedsim.metrics.catalog import read_catalog
from fedsim.metrics.main_metric import choose_main_metric
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.metrics import configured_metrics, find_builtin_metric
from fedsim.task.scoring import Scorer
from tests.task.helpers import adapt
from tests.task.imbalanced import METRICS, describe, make_payments, score_with_scikit_learn


def draw_case(rng, kind):
    """Return logits with ties, and targets in which some classes are rare or absent, and some are unknown."""
    count = int(rng.integers(1, 40))
    width = {"one output": 1, "two classes": 2}.get(kind) or int(rng.integers(3, 7))
    if kind in ("one output", "labels"):
        y = (rng.random((count, width)) < rng.choice([0, 0.1, 0.5, 1], width)).astype(int)
        y = y[:, 0] if kind == "one output" else y
    else:
        y = rng.choice(width, count, p=rng.dirichlet(np.full(width, 0.3)))
    y = np.where(rng.random(y.shape) < rng.choice([0, 0.3]), -100, y)
    logits = rng.normal(size=(count, width)) + rng.choice([-6, 0, 0], width)
    return logits[rng.integers(count, size=count)].astype("f"), y


@pytest.mark.parametrize("kind", ["one output", "two classes", "many classes", "labels"])
def test_metrics_equal_scikit_learn_at_any_batch_size(kind):
    rng = np.random.default_rng(0)
    metrics = [find_builtin_metric(name) for name in METRICS]
    undefined = 0
    for _ in range(25):
        logits, y = draw_case(rng, kind)
        is_binary = kind in ("one output", "labels")
        targets = TargetSpec(y.shape[1:], 2 if is_binary else logits.shape[1], has_masked_targets=True)
        scorer = Scorer(adapt(Bce() if is_binary else CrossEntropy(), targets), targets)
        due = score_with_scikit_learn(logits, y)
        undefined += np.isnan([*due.values()]).any()
        for size in (1, int(rng.integers(2, 9)), len(y)):
            batches = zip(torch.tensor(logits).split(size), torch.tensor(y).split(size), strict=True)
            parts = zip(*(scorer.measure(metrics, *batch) for batch in batches), strict=True)
            values = {one.name: one.value(reduce(one.add, own)) for one, own in zip(metrics, parts, strict=True)}
            assert values == pytest.approx(due, abs=1e-6, nan_ok=True)
    assert undefined or kind in ("many classes", "labels")


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.UndefinedMetricWarning")
@pytest.mark.parametrize("has_labels", [False, True])
def test_macro_averages_equal_the_default_call_of_scikit_learn(has_labels):
    # Class 1 is never predicted, class 2 is only predicted, and class 3 is neither seen nor predicted.
    y, predicted = np.array([0, 0, 0, 1]), np.array([0, 0, 2, 0])
    logits = torch.tensor(2 * np.eye(4)[predicted] - 1)
    due = precision_recall_fscore_support(y, predicted, average="macro")[:2]
    if has_labels:
        y = np.eye(4)[y]
    metrics = map(find_builtin_metric, ["precision", "recall"])
    values = [metric.value(metric.measure(logits, torch.tensor(y))) for metric in metrics]
    assert values == pytest.approx(due)


def test_average_precision_of_outputs_that_are_not_numbers_is_undefined():
    metric = find_builtin_metric("average_precision")
    assert np.isnan(metric.value(metric.measure(torch.tensor([np.nan, 1.0]), torch.tensor([1.0, 0.0]))))


def test_a_metric_of_ones_own_keeps_its_name_and_its_direction(tmp_path, monkeypatch):
    monkeypatch.setitem(configured_metrics, "recall", find_builtin_metric("recall"))
    (tmp_path / "own.py").write_text(
        "def recall(output, y):\n    return y * 0.0 + 7\n\nrecall.better = 'lower'\n", encoding="utf-8"
    )
    task = {"metrics": ["accuracy", f"{tmp_path / 'own.py'}:recall"], "score": "recall"}
    run = fedsim.run(describe(tmp_path, make_payments(), task=task, evaluate={"clients": "all"}), out=tmp_path / "run")
    assert run.final["test_recall"] == run.final["client_recall_mean"] == 7
    catalog = read_catalog([run.summary])
    assert catalog.define("test_recall").better == catalog.define("client_recall_mean").better == "lower"
    assert catalog.get_bounds("test_recall")[1] > 7


def test_a_hook_that_returns_such_a_name_does_not_become_the_main_metric(tmp_path):
    (tmp_path / "hook.py").write_text("def own(server, test):\n    return {'test_balanced_accuracy': 60.0}\n", "utf-8")
    keys = {
        "task": {"metrics": ["f1_macro", "recall"], "positive": "fraud"},
        "evaluate": {"hooks": [f"{tmp_path / 'hook.py'}:own"]},
    }
    run = fedsim.run(describe(tmp_path, make_payments(), **keys), out=tmp_path / "run")
    assert run.final["test_balanced_accuracy"] == 60
    assert choose_main_metric([run.summary]) == "test_f1_macro"
    assert read_catalog([run.summary]).get_bounds("test_recall") == (0, 1)
