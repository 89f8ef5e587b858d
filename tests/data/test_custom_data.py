"""Custom datasets reach their clients, and the other `data` keys are either applied or rejected."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

from fedsim.core import ScenarioError
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.natural import Natural
from fedsim.data.plugin import EXTENSION_POINT
from fedsim.plugins.reference import PythonObjectInScenario

X, Y = np.eye(30, 3, dtype=np.float32), np.arange(30) % 3


def load(found: Any, **keys: Any) -> Partitioned:
    data: Partitioned = EXTENSION_POINT.resolve_config_class(PythonObjectInScenario(found), ".")(**keys).load(1)
    return data


def test_natural_partition_accepts_any_array_name() -> None:
    found = {"x": X, "y": Y, "who": Y}
    assert load(found, partition=Natural(column="who")).num_clients == 3


@pytest.mark.parametrize(
    ("given", "keys", "expected"),
    [
        (
            {"test": Y == 0},
            {"clients": 4},
            "no `client` array",
        ),
        ({"test": Y == 0, "client": Y}, {}, "data.dataset: .*client 0 "),
    ],
)
def test_clients_without_training_examples_are_rejected(
    given: dict[str, Any], keys: dict[str, Any], expected: str
) -> None:
    with pytest.raises(ScenarioError, match=expected):
        load({"x": X, "y": Y, **given}, **keys)


@pytest.mark.parametrize(
    ("key", "value"),
    [("partition", Natural()), ("divide_by", 255.0), ("test_per_client", 0.5), ("layout", "channels_last")],
)
def test_keys_that_do_not_apply_to_client_data_are_rejected(key: str, value: Any) -> None:
    with pytest.raises(ScenarioError, match=f"^data.{key}: .* returns ClientData"):
        load(load((X, Y), clients=4), **{key: value})


TIMES = 1.7e9 + np.arange(30.0)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ((np.stack([Y, TIMES], axis=1), Y), "column 1 of x .*float32"),
        (pd.DataFrame({"at": TIMES, "label": Y}), "column 'at' .*float32"),
        ((X.astype(np.uint8), Y, X, Y), "uint8, but x_test has float32"),
    ],
)
def test_features_that_conversion_would_distort_are_rejected(found: Any, expected: str) -> None:
    with pytest.raises(ScenarioError, match=expected):
        load(found, clients=4, divide_by=255.0)


def test_user_arrays_stay_writable_after_partitioning() -> None:
    x, y = np.ones((30, 5), np.int64), np.arange(30)
    load((x, y, x, y), clients=4)
    x[0] = y[0] = 0
