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
from fedsim.plugins.reference import PythonObject

X, Y = np.eye(30, 3, dtype=np.float32), np.arange(30) % 3


def load(found: Any, **keys: Any) -> Partitioned:
    data: Partitioned = EXTENSION_POINT.resolve_config_class(PythonObject(found), ".")(**keys).load(1)
    return data


def test_an_array_of_another_name_may_say_whose_each_example_is() -> None:
    found = {"x": X, "y": Y, "who": Y}
    assert load(found, partition=Natural(column="who")).num_clients == 3


@pytest.mark.parametrize(
    ("given", "keys", "told"),
    [
        (
            {"test": Y == 0},
            {"clients": 4},
            "no `client` array",
        ),
        ({"test": Y == 0, "client": Y}, {}, "client 0 has no examples to train on"),
    ],
)
def test_every_client_has_something_to_train_on(given: dict[str, Any], keys: dict[str, Any], told: str) -> None:
    with pytest.raises(ScenarioError, match=told):
        load({"x": X, "y": Y, **given}, **keys)


@pytest.mark.parametrize(
    ("key", "value"),
    [("partition", Natural()), ("divide_by", 255.0), ("test_per_client", 0.5), ("layout", "channels_last")],
)
def test_keys_that_client_data_do_not_heed_are_rejected(key: str, value: Any) -> None:
    with pytest.raises(ScenarioError, match=f"^data.{key}: .* returns ClientData"):
        load(load((X, Y), clients=4), **{key: value})


TIMES = 1.7e9 + np.arange(30.0)


@pytest.mark.parametrize(
    ("found", "told"),
    [
        ((np.stack([Y, TIMES], axis=1), Y), "column 1 of x holds numbers that differ only beyond the 7 digits"),
        (pd.DataFrame({"at": TIMES, "label": Y}), "the column 'at' of the frame holds numbers that differ only"),
        ((X.astype(np.uint8), Y, X, Y), "uint8, but x_test has float32"),
    ],
)
def test_numbers_that_would_be_others_in_training_are_rejected(found: Any, told: str) -> None:
    with pytest.raises(ScenarioError, match=told):
        load(found, clients=4, divide_by=255.0)


def test_arrays_can_be_written_after_they_were_dealt() -> None:
    x, y = np.ones((30, 5), np.int64), np.arange(30)
    load((x, y, x, y), clients=4)
    x[0] = y[0] = 0
