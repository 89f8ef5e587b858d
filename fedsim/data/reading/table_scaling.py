"""Standardize a table's columns with the training rows of all clients, or with each client's own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.normalization import ChannelStatistics, compute_channel_statistics
from fedsim.data.reading.table_columns import ColumnError, Ints

Array = npt.NDArray[Any]


def list_test_rows(split: Partitioned) -> Ints:
    """Return the test set of a split whose features are row numbers."""
    assert split.test is not None
    return split.test.x[:, 0].astype(np.int64)


def list_training_rows(split: Partitioned) -> list[Ints]:
    """Return each client's training rows."""
    return np.split(split.order, split.offsets[1:-1])


def fit_scale(values: Array, training_rows: Sequence[Ints], how: ChannelStatistics | str) -> dict[str, Any]:
    """Return the `mean` and the `std` of each column as lists, which `how="client"` gives for each client."""
    if isinstance(how, ChannelStatistics):
        statistics = np.array(how.to_arrays(values.shape[1]))
    elif how == "client":
        statistics = np.stack([compute_channel_statistics(values, rows, 1.0) for rows in training_rows], 1)
    else:
        statistics = np.array(compute_channel_statistics(values, np.concatenate(training_rows), 1.0))
    mean, std = statistics.astype(np.float32).tolist()
    return {"mean": mean, "std": std}


def apply_scale(values: Array, scale: Mapping[str, Any], owners: Ints) -> None:
    """Standardize `values` (rows, columns) in place. `owners` are the rows' clients."""
    mean, std = np.array([scale["mean"], scale["std"]], np.float32)
    clients = owners if mean.ndim == 2 else ...
    for index, column in enumerate(values.T):
        column -= mean[clients, index]
        column /= std[clients, index]


def find_owners(split: Partitioned, num_rows: int) -> Ints:
    """Return each row's client, or -1 if it has none or is not used."""
    test_rows = list_test_rows(split)
    test = split.test_index and (test_rows[split.test_index[0]], split.test_index[1])
    owners = np.full(num_rows, -1)
    for rows, offsets in filter(None, [(split.order, split.offsets), split.own, test]):
        owners[rows] = np.repeat(np.arange(split.num_clients), np.diff(offsets))
    return owners


def require_owned_test_rows(split: Partitioned, owners: Ints) -> None:
    """Raise ColumnError if a test row has no client whose scale it could take."""
    if unowned := np.count_nonzero(owners[list_test_rows(split)] < 0):
        problem = f"`client` needs the client of each test row, but {unowned:,} of them belong to no client that trains"
        raise ColumnError("normalise", f"{problem}; give all rows a known client, or write `channel`")
