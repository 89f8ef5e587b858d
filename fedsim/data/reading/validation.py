"""The key `validation`: hold out training examples, so that hyperparameters are not tuned on the test set."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import ClientData, ScenarioError
from fedsim.data.partitioned import Partitioned, build_partitioned, hold_out_within, split_own_test
from fedsim.data.quadratic import QuadraticData
from fedsim.data.reading.windows import OverlappingWindows

MOST_BYTES = 2 << 30
"""Generated data is copied into memory up to this size."""
_CLIENTS = 256
"""The number of clients whose examples are gathered at a time."""


def use_validation_set(data: ClientData, fraction: float, seed: int) -> Partitioned:
    """Return the data with a validation set in place of its test set. No client trains on the validation set.

    Each client holds out floor(n_i * fraction) examples, chosen by the seed, and keeps at least one. With overlapping
    windows, it holds out its last windows, and the windows that cross the cut are in neither part. Per-client
    evaluation also uses these examples, in place of the clients' own test sets.

    Raises
    ------
    ScenarioError : the dataset has no examples, or no client is large enough to hold one out.
    """
    if isinstance(data, QuadraticData):
        raise ScenarioError("validation: quadratic has no examples to hold out; its objective itself is evaluated")
    held = data if isinstance(data, Partitioned) else _load_into_memory(data)
    owners = np.repeat(np.arange(held.num_clients), held.num_examples)
    shares = np.floor(held.num_examples * fraction + 1e-9)
    overlap = held.overlap if isinstance(held, OverlappingWindows) else 0
    shares[held.num_examples - shares <= overlap] = 0  # Otherwise no training example would be left.
    if not shares.any():
        raise ScenarioError(
            f"validation: {fraction:g} of each client's examples (at most {held.num_examples.max()}) rounds down to "
            f"an empty validation set; give a larger share{' or `data.stride`' if overlap else ''}"
        )
    if overlap:
        left = held.offsets[owners + 1] - np.arange(len(owners))  # 1 for the last of each client
        chosen = left <= shares[owners]
        kept = left > np.where(shares > 0, shares + overlap, 0)[owners]
    else:
        kept = np.zeros(len(owners), bool)
        kept[hold_out_within(owners, fraction, seed, "validation")] = True
        chosen = ~kept
    test = held.take(held.order[chosen])
    for array in (test.x, test.y):
        if isinstance(array, np.ndarray):  # Lazy features have not been read.
            array.setflags(write=False)
    return replace(split_own_test(held, kept, chosen), test=test)


def _load_into_memory(data: ClientData) -> Partitioned:
    """Return any client data as a `Partitioned` with all training examples in memory."""
    if getattr(data, "own_test", None) is not None:
        raise ScenarioError(
            "validation: cannot be used with custom client data that define `own_test`; remove `validation` or "
            "`own_test`"
        )
    counts = data.num_examples
    width = data.rows(np.zeros(1, np.int64), np.zeros((1, 1), np.int64))
    size = int(counts.sum()) * (width.x.nbytes + width.y.nbytes)
    if size > MOST_BYTES:
        raise ScenarioError(
            f"validation: the generated data would take {size / 2**30:.1f} GiB in memory; the limit is "
            f"{MOST_BYTES >> 30} GiB, so use fewer clients or remove `validation`"
        )
    x: list[Any] = []
    y: list[Any] = []
    for first in range(0, data.num_clients, _CLIENTS):
        clients = np.arange(first, min(first + _CLIENTS, data.num_clients))
        positions = np.arange(max(1, int(counts[clients].max())))
        rows = data.rows(clients, np.broadcast_to(positions, (len(clients), len(positions))))
        there = positions < counts[clients][:, None]
        x.append(rows.x[there])
        y.append(rows.y[there])
    owners = np.repeat(np.arange(data.num_clients), counts)
    none = x[0][:0], y[0][:0]
    return build_partitioned(
        np.concatenate(x), np.concatenate(y), owners, data.num_clients, data.num_classes, test=none
    )
