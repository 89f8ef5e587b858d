"""Integer targets are class labels and other targets are regression values; both keep their shape."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fedsim.core import ScenarioError, TargetSpec
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions import get_catalog
from fedsim.data.partitions.iid import Iid
from fedsim.data.reading.arrays import partition_arrays
from fedsim.data.reading.targets import convert_labels_to_regression_targets, require_binary_targets

X = np.arange(60, dtype=np.float64).reshape(30, 2)
NUMBERS = np.linspace(-1.5, 2.25, 30)


def load_targets(y: Any, partition: Any = None, **arrays: Any) -> Partitioned:
    given = {"x": X, "y": np.asarray(y), **arrays}
    partition = partition or Iid()
    return partition_arrays(given, "here", clients=3, partition=partition, test_fraction=0.2, divisor=1.0, seed=5)


@pytest.mark.parametrize(
    ("y", "targets"),
    [
        (np.arange(30) % 4, TargetSpec((), 4)),
        ((np.arange(30) % 4) * 10.0 - 20, TargetSpec((), 4)),
        (np.arange(30)[:, None] % 3, TargetSpec((), 3)),
        (np.arange(30) % 2 == 0, TargetSpec((), 2)),
        (NUMBERS, TargetSpec((), 0)),
        (NUMBERS.astype(np.float32)[:, None], TargetSpec((), 0)),
        (NUMBERS.reshape(30, 1) + np.arange(4), TargetSpec((4,), 0)),
        (np.arange(60).reshape(30, 2) - 3, TargetSpec((2,), 0)),
        (np.arange(150).reshape(30, 5) % 2, TargetSpec((5,), 2)),
        (np.arange(180).reshape(30, 6) % 7, TargetSpec((6,), 7)),
        (NUMBERS.reshape(30, 1, 1) * np.ones((2, 3)), TargetSpec((2, 3), 0)),
    ],
)
def test_the_kind_of_target_is_inferred_from_the_values(y: Any, targets: TargetSpec) -> None:
    data = load_targets(y)
    assert TargetSpec.from_data(data) == targets
    assert data.y.dtype == (np.float32 if targets.is_regression else np.int64)
    rows = data.rows(np.array([0, 2]), np.array([[0, 1, 2], [2, 1, 0]]))
    assert rows.y.shape == (2, 3, *targets.shape)
    assert data.label_counts().shape == (3, 0 if targets.shape else targets.num_classes)
    assert data.test is not None
    assert len(data.test) + data.num_examples.sum() == 30


def test_regression_targets_stay_with_their_examples() -> None:
    data = load_targets(NUMBERS)
    assert data.test is not None
    for client in range(3):
        rows = data.rows(np.array([client]), np.arange(data.num_examples[client])[None])
        np.testing.assert_array_equal(rows.y[0], NUMBERS.astype(np.float32)[(rows.x[0, :, 0] / 2).astype(int)])
    np.testing.assert_array_equal(data.test.y, NUMBERS.astype(np.float32)[(data.test.x[:, 0] / 2).astype(int)])


def test_a_fractional_test_target_implies_regression() -> None:
    labels = (np.arange(30) % 3).astype(float)
    data = load_targets(labels, x_test=X[:4], y_test=np.array([0.0, 1.0, 2.0, 0.5]))
    assert TargetSpec.from_data(data).is_regression
    assert data.test is not None
    assert data.test.y.tolist() == [0.0, 1.0, 2.0, 0.5]


def test_conversion_to_regression_restores_the_original_labels() -> None:
    y = np.arange(30) % 4 * 10 - 20
    data = convert_labels_to_regression_targets(load_targets(y))
    assert data.test is not None
    assert sorted(np.concatenate([data.y[data.order], data.test.y])) == sorted(y)
    assert (data.num_classes, data.y.dtype) == (0, np.float32)
    assert convert_labels_to_regression_targets(data) is data
    assert np.array_equal(
        convert_labels_to_regression_targets(load_targets(np.arange(150).reshape(30, 5) % 2)).y,
        np.arange(150).reshape(30, 5) % 2,
    )


def test_binary_targets_must_be_between_0_and_1() -> None:
    require_binary_targets(load_targets(np.linspace(0, 1, 30)))
    require_binary_targets(load_targets(np.arange(30) % 2 + 1))  # two labels
    with pytest.raises(ScenarioError, match=r"task.loss: .* a target is"):
        require_binary_targets(load_targets(NUMBERS))


# Two partitions read a column of IDs, not the labels.
@pytest.mark.parametrize("kind", sorted(get_catalog().keys() - {"natural", "domains", "indices"}))
def test_label_partitions_are_rejected_without_class_labels(kind: str) -> None:
    keys = {"dirichlet": {"alpha": 1.0}, "label_shares": {"alpha": 1.0}, "two_tier": {"alpha": 1.0}}
    keys |= {other: {"share": 0.5} for other in ("similarity", "label_swap", "fraction")}
    keys["label_noise"] = {"share": 0.5, "rate": 0.5}
    choices: dict[str, Any] = {kind: get_catalog()[kind](**keys.get(kind, {}))}
    for y, expected in ((NUMBERS, "numbers"), (np.arange(60).reshape(30, 2), "sequences")):
        if choices[kind].needs_class_labels:
            with pytest.raises(ScenarioError, match=f"data.partition.kind: {kind} .*{expected}"):
                load_targets(y, choices[kind])
        else:
            assert load_targets(y, choices[kind]).num_examples.sum() == (12 if kind == "fraction" else 24)


def test_int64_features_are_kept_as_token_ids() -> None:
    tokens = np.arange(120).reshape(30, 4)
    data = partition_arrays(
        {"x": tokens, "y": NUMBERS}, "here", clients=3, partition=Iid(), test_fraction=0.2, divisor=1.0, seed=5
    )
    assert TargetSpec.from_data(data).has_integer_inputs
    assert data.rows(np.array([0]), np.array([[0, 1]])).x.dtype == np.int64
    assert load_targets(NUMBERS).rows(np.array([0]), np.array([[0, 1]])).x.dtype == np.float32


def test_divided_integers_are_float_features() -> None:
    pixels = np.arange(60).reshape(30, 2)
    data = partition_arrays(
        {"x": pixels, "y": NUMBERS}, "here", clients=3, partition=Iid(), test_fraction=0.2, divisor=4.0, seed=5
    )
    assert not TargetSpec.from_data(data).has_integer_inputs
    assert set(data.rows(np.array([0]), np.arange(8)[None]).x.ravel().tolist()) <= set((pixels / 4).ravel().tolist())
