"""Regroup loaded data for the references of a comparison: pool it at one client, or share the test set."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core import ClientData, ScenarioError
from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask, create_generator
from fedsim.data.partitioned import Partitioned, assign_test_examples
from fedsim.data.reading.validation_set import load_into_memory
from fedsim.data.synthetic import SyntheticData

MAX_SHARED_TEST_INDICES = 2**27
"""The limit on clients times test examples. The index then takes 1 GiB."""


def pool_examples(data: ClientData) -> Partitioned:
    """Return the data with one client that holds the examples of all clients."""
    pooled = pool_training_examples(data, np.zeros(data.num_clients, bool))
    own, test_index = (index and (index[0], index[1][[0, -1]]) for index in (pooled.own, pooled.test_index))
    return replace(pooled, own=own, test_index=test_index)


def pool_training_examples(data: ClientData, held_out: Mask) -> Partitioned:
    """Return the data with one client that trains for all but the `held_out` ones. `own_test` keeps all clients."""
    loaded = _to_partitioned(data, "pooled")
    # Sorted, so that the result does not depend on the partition.
    order = np.sort(loaded.order[np.repeat(~held_out, loaded.num_examples)])
    return replace(loaded, order=order, offsets=np.array([0, len(order)], loaded.offsets.dtype))


def sample_evaluation_clients(counts: Ids, sample_size: int | None, seed: int) -> Ids:
    """Return the sorted IDs of the clients to evaluate: all that have examples, or a seeded sample of `sample_size`."""
    eligible = np.flatnonzero(counts).astype(np.int64)
    if sample_size is None or sample_size >= len(eligible):
        return eligible
    return np.sort(eligible[create_generator(seed, "evaluate.clients").permutation(len(eligible))[:sample_size]])


def share_test_set(data: ClientData, sample_size: int | None, seed: int) -> Partitioned:
    """Return the data with the whole test set as each client's own test set.

    If that takes too much memory, only the clients of `sample_evaluation_clients` get it.
    """
    loaded = _to_partitioned(data, "evaluate.shared_test")
    count = len(loaded.test or ())
    sizes = np.full(loaded.num_clients, count)
    if sizes.sum() > MAX_SHARED_TEST_INDICES:
        sizes *= np.isin(np.arange(len(sizes)), sample_evaluation_clients(sizes, sample_size, seed))
    num_scored = np.count_nonzero(sizes)
    if sizes.sum() > MAX_SHARED_TEST_INDICES:
        raise ScenarioError(
            f"evaluate.clients: {num_scored:,} clients are too many to score each on all {count:,} test examples; "
            f"set it to at most {max(1, MAX_SHARED_TEST_INDICES // count):,}"
        )
    order = np.tile(np.arange(count), num_scored)
    return replace(loaded, own=None, test_index=(order, np.append(0, sizes.cumsum())))


def _to_partitioned(data: ClientData, key: str) -> Partitioned:
    if isinstance(data, Partitioned):
        return data
    if data.test is None:
        raise ScenarioError(f"{key}: this dataset has no examples to regroup; remove the key or the entry that sets it")
    loaded = replace(load_into_memory(data, key), test=data.test)
    if isinstance(data, SyntheticData) and data.test_owners is not None:
        return assign_test_examples(loaded, data.test_owners)
    return loaded
