"""Standardize a table's columns with the training rows of all clients, or with each client's own."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.label_scale import Conversion
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.normalization import FLOAT64_NOISE, ChannelStatistics, compute_channel_statistics
from fedsim.data.reading.table_columns import ColumnError, Ints

Array = npt.NDArray[Any]

_MAX_ROUNDING = 1e-3
"""The largest rounding error of a column, in standard deviations, that does no harm."""


def list_test_rows(split: Partitioned) -> Ints:
    """Return the test set of a split whose features are row numbers."""
    assert split.test is not None
    return split.test.x[:, 0].astype(np.int64)


def list_training_rows(split: Partitioned) -> list[Ints]:
    """Return each client's training rows."""
    return np.split(split.order, split.offsets[1:-1])


def is_damaged_by_float32(values: Array, owners: Array | None = None) -> bool:
    """Return whether rounding would blur a column's variation, or that within one of the clients in `owners`.

    >>> readings = np.array([0.1, 0.2, 3e8 + 0.1, 3e8 + 0.2])
    >>> is_damaged_by_float32(readings), is_damaged_by_float32(readings, np.array([0, 0, 1, 1]))
    (False, True)
    """
    if owners is None:
        owners = np.zeros(len(values))
    values = values[: len(owners)]
    is_known = ~np.isnan(values) & (owners >= 0)
    values = values[is_known]
    errors = values - values.astype(np.float32)
    if not errors.any():
        return False
    groups = owners[is_known].astype(np.int64)
    counts = np.maximum(np.bincount(groups), 1)
    mean = np.bincount(groups, values) / counts
    std = np.sqrt(np.bincount(groups, (values - mean[groups]) ** 2) / counts)
    error = np.sqrt(np.bincount(groups, errors**2) / counts)
    return bool(((error > _MAX_ROUNDING * std) & (std > FLOAT64_NOISE * np.abs(mean))).any())


def divide_inputs(x: Array, divisor: float, ids: Collection[int]) -> None:
    """Apply `divide_by` in place to all columns but `ids`."""
    divisors = np.full(x.shape[1], divisor, np.float32)
    divisors[[*ids]] = 1
    x /= divisors


def fit_scale(
    values: Array,
    training_rows: Sequence[Ints],
    how: ChannelStatistics | str,
    ids: Collection[int] = (),
    one_hot: Sequence[int] = (),
    divisor: float = 1.0,
) -> dict[str, Any]:
    """Return each column's `mean` and `std`, which `how="client"` gives for each client.

    The columns in `ids` stay as they are, and those in `one_hot` get back the 1 that was divided by `divisor`.
    """
    if isinstance(how, ChannelStatistics):
        scaled = [column for column in range(values.shape[1]) if column not in ids]
        statistics = np.empty((2, values.shape[1]))
        statistics[:, scaled] = how.to_arrays(len(scaled))
    elif how == "client":
        statistics = np.stack([compute_channel_statistics(values, rows, 1.0) for rows in training_rows], 1)
    else:
        statistics = np.array(compute_channel_statistics(values, np.concatenate(training_rows), 1.0))
    statistics[0][..., [*ids, *one_hot]] = 0
    statistics[1][..., [*one_hot]] = 1 / divisor
    statistics[1][..., [*ids]] = 1
    mean, std = statistics.astype(values.dtype).tolist()
    return {"mean": mean, "std": std}


def apply_scale(values: Array, scale: Mapping[str, Any], owners: Ints) -> None:
    """Standardize `values` (rows, columns) in place. `owners` are the rows' clients."""
    mean, std = np.array([scale["mean"], scale["std"]], values.dtype)
    clients = owners if mean.ndim == 2 else ...
    for index, column in enumerate(values.T):
        column -= mean[clients, index]
        column /= std[clients, index]


def build_conversion(y: Array, scale: Mapping[str, Any], owners: Ints) -> Conversion:
    """Return the conversion of labels that `apply_scale` has not changed yet."""
    mean, std = np.array([scale["mean"], scale["std"]], y.dtype)
    clients = owners if mean.ndim == 2 else ...
    parts = np.broadcast_arrays(y.reshape(len(y), -1), mean[clients], std[clients])
    return np.stack(parts, 1).reshape(len(y), 3, *y.shape[1:])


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
