"""The key `validation`: hold out training examples, so that hyperparameters are not tuned on the test set."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import ClientData, ScenarioError
from fedsim.core.data import get_own_test
from fedsim.core.rng import Mask
from fedsim.data.intended_use import mark_fitting_clients
from fedsim.data.partitioned import (
    Partitioned,
    build_partitioned_dataset,
    select_train_indices_per_client,
    split_client_test_sets,
)
from fedsim.data.partitions.assignment import Ints
from fedsim.data.quadratic import QuadraticData
from fedsim.data.reading.token_windows import OverlappingTokenWindowData
from fedsim.data.synthetic import SyntheticData

MAX_GENERATED_BYTES = 2 << 30
"""The maximum size in bytes of generated data that is copied into memory to split off a validation set."""
_CLIENTS_PER_CHUNK = 256
"""The number of clients whose examples are gathered at a time."""


def replace_test_set_with_validation_set(data: ClientData, fraction: float, seed: int) -> Partitioned:
    """Return the data with a validation set in place of its test set. No client trains on the validation set.

    Each client holds out a `fraction` of its examples, rounded down and chosen by the seed, and keeps at least one.
    Per-client evaluation also uses the validation examples, in place of the clients' local test sets.

    In a text dataset, consecutive examples can overlap. Each client then holds out its last examples, and drops the
    training examples that overlap with them. So it does in data that are split by time, with their gap.

    Raises
    ------
    ScenarioError : the dataset has no examples, or no client is large enough to hold one out.
    """
    if isinstance(data, QuadraticData):
        raise ScenarioError("validation: the dataset quadratic has no examples to hold out; remove `validation`")
    loaded = data if isinstance(data, Partitioned) else load_into_memory(data, "validation")
    owners = np.repeat(np.arange(loaded.num_clients), loaded.num_examples)
    if loaded.time_split is None:
        is_train, is_validation = _choose_examples(loaded, owners, fraction, seed)
    else:
        is_train, is_validation = loaded.time_split.hold_out(loaded.order, owners, fraction, "validation")
    # Held-out clients keep their own examples, but these must not choose a setting.
    clients = mark_fitting_clients(loaded.num_clients)
    is_shared = None if clients is None else is_validation & clients[owners]
    return use_validation_examples(loaded, is_train, is_validation, is_shared)


def use_validation_examples(
    loaded: Partitioned, is_train: Mask, is_validation: Mask, is_shared: Mask | None = None
) -> Partitioned:
    """Make some training examples the test set and their clients' own test sets.

    The masks follow `loaded.order`. `is_shared` limits the test set to some of the validation examples.
    """
    rows = loaded.order[is_validation if is_shared is None else is_shared]
    split = split_client_test_sets(loaded, is_train, is_validation)
    test = split.select_examples(rows)
    for array in (test.x, test.y):
        if isinstance(array, np.ndarray):  # Lazy features have not been read.
            array.setflags(write=False)
    domains = None if split.domains is None else replace(split.domains, test=split.domains.rows[rows])
    shift = split.shift
    if shift is not None and shift.turns is not None:
        shift = replace(shift, test_turns=shift.turns[rows])
    prints = split.fingerprints and replace(split.fingerprints, validation=split.fingerprints.rows[rows])
    if split.label_scale is not None:
        split = replace(split, label_scale=replace(split.label_scale, test=split.label_scale.rows[rows]))
    return replace(split, test=test, test_index=None, domains=domains, shift=shift, fingerprints=prints)


def _choose_examples(loaded: Partitioned, owners: Ints, fraction: float, seed: int) -> tuple[Mask, Mask]:
    sizes = np.floor(loaded.num_examples * fraction + 1e-9)
    overlap = loaded.overlap if isinstance(loaded, OverlappingTokenWindowData) else 0
    sizes[loaded.num_examples - sizes <= overlap] = 0  # Otherwise no training example would be left.
    if not sizes.any():
        raise ScenarioError(
            f"validation: {fraction:g} of each client's examples (at most {loaded.num_examples.max()}) rounds down to "
            f"an empty validation set; give a larger fraction{' or a larger `data.stride`' if overlap else ''}"
        )
    if overlap:
        from_end = loaded.offsets[owners + 1] - np.arange(len(owners))  # It is 1 for each client's last window.
        is_validation = from_end <= sizes[owners]
        is_train = from_end > np.where(sizes > 0, sizes + overlap, 0)[owners]
    else:
        is_train = np.zeros(len(owners), bool)
        is_train[select_train_indices_per_client(owners, fraction, seed, "validation")] = True
        is_validation = ~is_train
    return is_train, is_validation


def load_into_memory(data: ClientData, key: str) -> Partitioned:
    """Return any client data as a `Partitioned` with all training examples in memory. Errors name `key`."""
    if not isinstance(data, SyntheticData) and get_own_test(data) is not None:
        raise ScenarioError(
            f"{key}: cannot be used with custom client data that define `own_test`; remove `{key}` or `own_test`"
        )
    counts = data.num_examples
    sample = data.rows(np.zeros(1, np.int64), np.zeros((1, 1), np.int64))
    size = int(counts.sum()) * (sample.x.nbytes + sample.y.nbytes)
    if size > MAX_GENERATED_BYTES:
        raise ScenarioError(
            f"{key}: the generated data would take {size / 2**30:.1f} GiB in memory; the limit is "
            f"{MAX_GENERATED_BYTES >> 30} GiB, so use fewer clients or remove `{key}`"
        )
    x: list[Any] = []
    y: list[Any] = []
    for first in range(0, data.num_clients, _CLIENTS_PER_CHUNK):
        clients = np.arange(first, min(first + _CLIENTS_PER_CHUNK, data.num_clients))
        positions = np.arange(max(1, int(counts[clients].max())))
        rows = data.rows(clients, np.broadcast_to(positions, (len(clients), len(positions))))
        is_present = positions < counts[clients][:, None]
        x.append(rows.x[is_present])
        y.append(rows.y[is_present])
    owners = np.repeat(np.arange(data.num_clients), counts)
    empty = x[0][:0], y[0][:0]
    return build_partitioned_dataset(
        np.concatenate(x), np.concatenate(y), owners, data.num_clients, data.num_classes, test=empty
    )
