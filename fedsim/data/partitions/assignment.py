"""Helpers for partitions: sort by label, split by shares, and top up clients that have too few examples.

No partition redraws until it succeeds. If a draw leaves a client with too few examples, examples are moved to it from
the largest clients.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.core.rng import create_generator

Ints = npt.NDArray[np.int64]
NO_CLIENT = -1
"""The client index that marks an example which no client gets."""
_BLOCK_CELLS = 1 << 18


def group_examples_by_client(owners: Ints, clients: int) -> tuple[Ints, Ints]:
    """Return the example indices sorted by client, and the offset at which each client's indices start.

    >>> group_examples_by_client(np.array([1, 0, 1]), clients=2)
    (array([1, 0, 2]), array([0, 1, 3]))
    """
    offsets = np.zeros(clients + 1, np.int64)
    np.cumsum(np.bincount(owners, minlength=clients), out=offsets[1:])
    return _argsort_stably(owners), offsets


def check_enough_examples(examples: int, clients: int, minimum: int) -> None:
    """Raise ScenarioError if there are too few examples to give each client at least `minimum` of them."""
    if examples < clients * minimum:
        raise ScenarioError(
            f"data.clients: {clients} clients need {clients * minimum} training examples (at least {minimum} each), "
            f"but there are only {examples}; use fewer clients"
        )


def select_clients(clients: int, share: float, who: str, generator: np.random.Generator) -> Ints:
    """Return round(share * clients) ids in ascending order: `drawn` at random, the `first` or the `last`."""
    count = round(share * clients)
    if who == "drawn":
        return np.sort(generator.permutation(clients)[:count])
    return np.arange(count) if who == "first" else np.arange(clients - count, clients)


def sort_examples_by_label(labels: Ints, seed: int) -> Ints:
    """Return the example indices sorted by label, in random order within each label."""
    return shuffle_examples_within_groups(labels, seed, "partition.shuffle")


def shuffle_examples_within_groups(groups: Ints, seed: int, purpose: str) -> Ints:
    """Return the example indices sorted by group (a label or a client), in random order within each group."""
    shuffled = create_generator(seed, purpose).permutation(len(groups))
    return shuffled[_argsort_stably(groups[shuffled])]


def _argsort_stably(groups: Ints) -> Ints:
    # NumPy has a radix sort for 16-bit integers, which is several times faster.
    is_small = groups.dtype.kind == "i" and groups.min(initial=0) >= 0 and groups.max(initial=0) < 1 << 16
    return np.argsort(groups.astype(np.uint16) if is_small else groups, kind="stable")


def assign_examples_label_by_label(
    labels: Ints, seed: int, draw_shares: Callable[[int], npt.NDArray[np.float64]]
) -> Ints:
    """Divide the examples of each label among the clients, and return the client index of each example.

    `draw_shares(label)` gives the proportions in which the clients receive the examples of that label.
    """
    order = sort_examples_by_label(labels, seed)
    owners = np.empty(len(labels), np.int64)
    start = 0
    for label, count in enumerate(np.bincount(labels).tolist()):
        if count:
            owners[order[start : start + count]] = assign_examples_by_shares(count, draw_shares(label))
            start += count
    return owners


def assign_examples_by_shares(count: int, shares: npt.NDArray[np.float64]) -> Ints:
    """Divide `count` examples among the clients in consecutive blocks, with sizes proportional to `shares`.

    Return the client index of each example.
    """
    midpoints = (np.arange(count) + 0.5) / count  # Midpoints never fall on a boundary between equal shares.
    # The shares may sum to slightly less than 1, which would leave the last item without an owner.
    return np.minimum(np.searchsorted(np.cumsum(shares), midpoints, side="right"), len(shares) - 1).astype(np.int64)


def fill_clients_to_minimum_size(owners: Ints, clients: int, minimum: int, seed: int) -> Ints:
    """Move random examples from the largest clients to the smallest, until each has at least `minimum` examples.

    The clients that give up examples all end with the same number of examples, to within one.
    """
    counts = np.bincount(owners, minlength=clients)
    missing = np.maximum(minimum - counts, 0)
    needed = int(missing.sum())
    if needed == 0:
        return owners
    # Binary search for the highest size cap that frees enough examples.
    low = minimum
    high = int(counts.max())
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if np.maximum(counts - middle, 0).sum() >= needed else (low, middle - 1)
    sizes = np.minimum(counts, low)
    spare = int((counts - sizes).sum()) - needed
    # The cap frees `spare` examples too many, so some donors keep one more.
    sizes[np.flatnonzero(counts > low)[:spare]] += 1

    order = shuffle_examples_within_groups(owners, seed, "partition.top_up")
    # The rank of each example within its client, in random order.
    rank = np.arange(len(owners)) - np.repeat(np.cumsum(counts) - counts, counts)
    donated = order[rank >= np.repeat(sizes, counts)]
    moved = owners.copy()
    moved[create_generator(seed, "partition.gifts").permutation(donated)] = np.repeat(np.arange(clients), missing)
    return moved


def split_clients_into_blocks(clients: int, classes: int) -> list[Ints]:
    """Return the IDs in blocks, for each of which an array of clients by classes takes only a few megabytes."""
    size = max(1, _BLOCK_CELLS // classes)
    return np.split(np.arange(clients), range(size, clients, size))
