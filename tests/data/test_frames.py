"""Data frames: the named columns are selected, for any column names and any position of the frame."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

from fedsim.data.plugin import contains_examples
from fedsim.data.reading.dataframes import ColumnNames
from fedsim.data.reading.dataset_to_arrays import convert_custom_dataset_to_arrays
from fedsim.plugins.dataset_hash import hash_examples
from fedsim.plugins.errors import InvalidPluginError


def table_of(*names: str) -> pd.DataFrame:
    """Return a DataFrame with the given columns in the given order. Each name always has the same values."""
    count = np.arange(30)
    return pd.DataFrame({"a": 1.0 * count, "b": -1.0 * count, "y": count % 2})[list(names)]


@pytest.mark.parametrize("form", ["train and test", "clients"])
def test_feature_columns_are_aligned_across_splits_and_clients(form: str) -> None:
    one, other = table_of("a", "b", "y"), table_of("b", "y", "a")
    if form == "clients":
        found = convert_custom_dataset_to_arrays([one, other], ColumnNames()).arrays["x"]
        assert np.array_equal(found[:30], found[30:])
        return
    found = convert_custom_dataset_to_arrays({"train": one, "test": other}, ColumnNames()).arrays
    assert np.array_equal(found["x"], found["x_test"])
    with pytest.raises(InvalidPluginError, match=r"\btest\b.*\bb\b"):
        convert_custom_dataset_to_arrays({"train": one, "test": table_of("a", "y")}, ColumnNames())


def test_object_columns_of_numbers_are_numeric() -> None:
    table = table_of("a", "b", "y").astype({"a": object, "y": object})
    found = convert_custom_dataset_to_arrays(table, ColumnNames()).arrays
    assert found["x"].shape == (30, 2)
    assert found["y"].dtype.kind == "i"


def test_the_test_set_needs_no_client_column() -> None:
    train = table_of("a", "y").assign(town=np.repeat([1, 2, 3], 10))
    for test in (train, table_of("a", "y")):
        found = convert_custom_dataset_to_arrays({"train": train, "test": test}, ColumnNames(client="town"))
        assert found.arrays["x_test"].shape == (30, 1)


def test_targets_may_be_given_separately_from_a_dataframe() -> None:
    x, y = table_of("a", "b").sample(frac=1.0, random_state=0), pd.Series(["no", "yes"] * 15)
    assert contains_examples((x, y))
    assert len({hash_examples((x, y)), hash_examples((x, y[::-1])), ""}) == 3
    arrays = convert_custom_dataset_to_arrays((x, y, x, y), ColumnNames()).arrays
    assert arrays["y"].tolist() == arrays["y_test"].tolist() == [0, 1] * 15
    assert arrays["x"][:, 0].tolist() == x["a"].tolist()
    with pytest.raises(InvalidPluginError, match=r"\b30\b.*\by\b"):
        convert_custom_dataset_to_arrays((x, y[:9]), ColumnNames())


def test_names_of_columns_may_be_numbers() -> None:
    assert convert_custom_dataset_to_arrays(pd.DataFrame(np.arange(12).reshape(4, 3)), ColumnNames(label="2")).arrays[
        "y"
    ].tolist() == [
        2,
        5,
        8,
        11,
    ]


def test_a_column_of_lists_is_left_out_and_hashed() -> None:
    table, other = (table_of("a", "y").assign(e=[[1.0] * k for k in range(n, n + 30)]) for n in (0, 1))
    assert convert_custom_dataset_to_arrays(table, ColumnNames()).arrays["x"].shape == (30, 1)
    assert len({hash_examples(table), hash_examples(other), ""}) == 3
