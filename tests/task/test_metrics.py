"""Each metric equals the one of the same name in scikit-learn or torchmetrics, however the batches are split."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from math import inf
from typing import Any

import numpy as np
import pytest
import torch
from sklearn import metrics as sklearn
from torchmetrics.functional import classification, regression
from torchmetrics.functional.text import perplexity

from fedsim.core import ScenarioError, TargetSpec
from fedsim.metrics.registry import get_metric_bounds, get_metric_definition, higher_is_better
from fedsim.task import LearningTask, TaskMetric
from fedsim.task.losses import get_catalog as losses
from fedsim.task.metrics import find_builtin_metric, get_catalog

stream = np.random.default_rng(4)
SCORES = stream.standard_normal((90, 6)).astype(np.float32)
LABELS = stream.integers(0, 5, 90)  # class 5 never occurs
LOGITS = stream.standard_normal((90, 4)).astype(np.float32)
BINARY_TARGETS = stream.integers(0, 2, (90, 4))
PREDICTIONS = stream.standard_normal((90, 3)).astype(np.float32)
REAL_TARGETS = (PREDICTIONS + 0.5 * stream.standard_normal((90, 3)) + 100).astype(np.float32)


def compute_metric(metric: TaskMetric, output: Any, y: Any, cuts: tuple[int, ...] = ()) -> float:
    outputs, targets = np.split(output, cuts), np.split(y, cuts)
    parts = [metric.measure(torch.from_numpy(a), torch.from_numpy(b)) for a, b in zip(outputs, targets, strict=True)]
    return metric.value(reduce(metric.add, parts))


EXPECTED: dict[str, tuple[str, Any, Any, Callable[..., Any]]] = {
    "accuracy": ("accuracy", SCORES, LABELS, lambda o, y: sklearn.accuracy_score(y, o.argmax(1))),
    "accuracy of binary outputs": ("accuracy", LOGITS, BINARY_TARGETS, lambda o, y: ((o > 0) == y).mean()),
    "top_1": ("top_1", SCORES, LABELS, lambda o, y: sklearn.accuracy_score(y, o.argmax(1))),
    "top_3": ("top_3", SCORES, LABELS, lambda o, y: sklearn.top_k_accuracy_score(y, o, k=3, labels=np.arange(6))),
    "top_3 of NaN": ("top_3", SCORES * np.float32(np.nan), LABELS, lambda o, y: 0.0),
    "top_9": ("top_9", SCORES, LABELS, lambda o, y: 1.0),
    "f1": ("f1", SCORES, LABELS, lambda o, y: sklearn.f1_score(y, o.argmax(1), average="macro")),
    "f1 in torchmetrics": (
        "f1",
        SCORES,
        LABELS,
        lambda o, y: classification.multiclass_f1_score(torch.from_numpy(o), torch.from_numpy(y), 6, "macro"),
    ),
    "f1 of binary outputs": ("f1", LOGITS, BINARY_TARGETS, lambda o, y: sklearn.f1_score(y, o > 0, average="macro")),
    "f1 of one binary output": ("f1", LOGITS[:, 0], BINARY_TARGETS[:, 0], lambda o, y: sklearn.f1_score(y, o > 0)),
    "f1_macro": ("f1_macro", SCORES, LABELS, lambda o, y: sklearn.f1_score(y, o.argmax(1), average="macro")),
    "f1_macro of binary outputs": (
        "f1_macro",
        LOGITS,
        BINARY_TARGETS,
        lambda o, y: sklearn.f1_score(y, o > 0, average="macro"),
    ),
    "f1_macro of one binary output": (
        "f1_macro",
        LOGITS[:, :1],
        BINARY_TARGETS[:, :1],
        lambda o, y: sklearn.f1_score(y, o > 0, average="macro"),
    ),
    "f1_binary": ("f1_binary", LOGITS[:, :2], BINARY_TARGETS[:, 0], lambda o, y: sklearn.f1_score(y, o.argmax(1))),
    "f1_binary of one binary output": (
        "f1_binary",
        LOGITS[:, 0],
        BINARY_TARGETS[:, 0],
        lambda o, y: sklearn.f1_score(y, o > 0),
    ),
    "auroc": (
        "auroc",
        SCORES[:, :5],
        LABELS,
        lambda o, y: np.mean([sklearn.roc_auc_score(y == k, _softmax(o)[:, k]) for k in range(5)]),
    ),
    "auroc of binary outputs": (
        "auroc",
        LOGITS,
        BINARY_TARGETS,
        lambda o, y: sklearn.roc_auc_score(y, o, average="macro"),
    ),
    "mse": ("mse", PREDICTIONS, REAL_TARGETS, lambda o, y: sklearn.mean_squared_error(y.astype(np.float64), o)),
    "mae": ("mae", PREDICTIONS, REAL_TARGETS, lambda o, y: sklearn.mean_absolute_error(y.astype(np.float64), o)),
    "mae in torchmetrics": (
        "mae",
        PREDICTIONS[:, 0],
        REAL_TARGETS[:, 0],
        lambda o, y: regression.mean_absolute_error(torch.from_numpy(o), torch.from_numpy(y)),
    ),
    "r2": ("r2", PREDICTIONS, REAL_TARGETS, lambda o, y: sklearn.r2_score(y.astype(np.float64), o.astype(np.float64))),
    "r2 of one number": (
        "r2",
        PREDICTIONS[:, 1],
        REAL_TARGETS[:, 1],
        lambda o, y: sklearn.r2_score(y, o.astype(np.float64)),
    ),
    "perplexity": (
        "perplexity",
        SCORES,
        LABELS,
        lambda o, y: perplexity(torch.from_numpy(o)[None], torch.from_numpy(y)[None]),
    ),
}


def _softmax(scores: Any) -> Any:
    powers = np.exp(scores.astype(np.float64))
    return powers / powers.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("case", EXPECTED)
def test_metrics_match_the_libraries_for_any_batching(case: str) -> None:
    name, output, y, expected = EXPECTED[case]
    wanted = float(expected(output, y))
    assert compute_metric(find_builtin_metric(name), output, y) == pytest.approx(wanted, rel=2e-6)
    assert compute_metric(find_builtin_metric(name), output, y, (40, 41, 77)) == pytest.approx(wanted, rel=2e-6)


@pytest.mark.parametrize(
    ("output", "y"), [(SCORES, LABELS), (LOGITS, BINARY_TARGETS), (LOGITS[:, :2], BINARY_TARGETS[:, :2])]
)
def test_binary_f1_rejects_other_tasks(output: Any, y: Any) -> None:
    with pytest.raises(ScenarioError, match=r"task\.metrics: "):
        compute_metric(find_builtin_metric("f1_binary"), output, y)


def test_squared_deviations_far_from_zero_do_not_cancel() -> None:
    y = (np.arange(64) % 2 + 1e6).astype(np.float32)
    output = (y + 0.25).astype(np.float32)
    assert compute_metric(find_builtin_metric("r2"), output, y, (1, 30)) == pytest.approx(1 - 0.0625 / 0.25, rel=1e-12)


def test_r2_of_one_example_is_undefined() -> None:
    y = np.ones(1, np.float32)
    assert np.isnan(compute_metric(find_builtin_metric("r2"), y + 1, y))


def test_constant_targets_have_an_r2_of_one_or_zero() -> None:
    y = np.full(4, 3.0, np.float32)
    assert compute_metric(find_builtin_metric("r2"), y, y) == 1.0
    assert compute_metric(find_builtin_metric("r2"), y + 1, y) == 0.0


def test_top_k_breaks_ties_by_class_index() -> None:
    flat, labels = np.zeros((4, 4), np.float32), np.arange(4)
    assert [compute_metric(find_builtin_metric(f"top_{k}"), flat, labels) for k in (1, 2, 4)] == [0.25, 0.5, 1.0]


@pytest.mark.parametrize("kind", get_catalog())
def test_direction_and_bounds_come_with_the_metric(kind: str) -> None:
    metric = get_catalog()[kind]()
    definition = get_metric_definition(f"test_{metric.name}")
    assert definition is not None
    assert (definition.better, definition.unit) == (metric.better, metric.unit)
    assert higher_is_better(definition.name) == (metric.better == "higher")
    low, high = get_metric_bounds(definition.name)
    assert all(low <= value <= high for value in (compute_metric(metric, *_example(metric)),))


def _example(metric: TaskMetric) -> tuple[Any, Any]:
    if metric.name == "c_index":
        return LOGITS[:, 0], np.c_[BINARY_TARGETS[:, 0], LABELS]
    if metric.name == "f1_binary":
        return LOGITS[:, 0], BINARY_TARGETS[:, 0]
    return (PREDICTIONS, REAL_TARGETS) if "numbers" in metric.supported_output_kinds else (SCORES, LABELS)


def test_metric_names_with_a_number_have_definitions_and_bounds() -> None:
    assert higher_is_better("test_top_7")
    assert (
        get_metric_bounds("test_top_7")
        == get_metric_bounds("node_accuracy_mean")
        == get_metric_bounds("cluster_accuracy.0")
        == (0.0, 1.0)
    )
    assert get_metric_bounds("test_accuracy_percent")[1] == inf
    assert (
        get_metric_definition("test_top_0")
        is get_metric_definition("test_top_k")
        is get_metric_definition("test_nonsense")
        is None
    )


@pytest.mark.parametrize("kind", losses())
def test_the_default_metrics_fit_their_loss(kind: str) -> None:
    loss = losses()[kind]()
    fitting = [TargetSpec(shape, classes) for shape in ((), (2,)) for classes in (0, 2)]
    targets = next(one for one in fitting if loss.find_target_mismatch(one) is None)
    task = LearningTask(loss=loss).fill_defaults(targets)
    assert task.metric_names == loss.default_metric_names != ()


def test_targets_that_do_not_fit_the_loss_are_rejected() -> None:
    for kind, targets, pattern in (
        ("cross_entropy", TargetSpec((), 0), "cross_entropy .*use mse"),
        ("cross_entropy", TargetSpec((8,), 9), "use token_cross_entropy"),
        ("token_cross_entropy", TargetSpec((), 9), "single labels"),
        ("bce", TargetSpec((), 9), "bce .* 9 labels"),
    ):
        with pytest.raises(ScenarioError, match=pattern):
            LearningTask(loss=losses()[kind]()).fill_defaults(targets)
    with pytest.raises(ScenarioError, match=r"task.metrics.0: r2 .*regression.* cross_entropy .*classification"):
        LearningTask(metrics=(find_builtin_metric("r2"),)).fill_defaults(TargetSpec((), 9))
