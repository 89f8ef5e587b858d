"""Draw the mini-batches of local training for all clients of a lane (a group of clients that train together).

A client's batches depend only on (seed, round, client) and its number of examples, never on the other clients in
the lane.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import numpy.typing as npt

from fedsim.core import LocalWork, rng

Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class BatchSizes:
    """The batch sizes of C clients over K steps, and totals derived from them. They are cached where they repeat.

    Attributes
    ----------
    sizes : (C, K) the size of each batch; 0 after a client's last step. (1, K) if `alike`.
    steps : (C,) or (1,) the number of steps of each client.
    examples : (C,) or (1,) the number of examples that each client processes, including repeats.
    active : for each step that any client takes, the number of rows of `sizes` that take it.
    widths : the size of the largest batch of each step.
    alike : whether all clients have the same sizes, which are then stored once.
    """

    sizes: Integers
    steps: Integers
    examples: Integers
    active: list[int]
    widths: list[int]
    alike: bool

    @classmethod
    def from_sizes(cls, sizes: Integers) -> BatchSizes:
        """Compute the totals for batches of the given sizes."""
        return cls(
            sizes,
            steps=(sizes > 0).sum(axis=1, dtype=np.int64),
            examples=sizes.sum(axis=1, dtype=np.int64),
            active=[count for count in np.count_nonzero(sizes, axis=0).tolist() if count],
            widths=sizes.max(axis=0).tolist(),
            alike=len(sizes) == 1,
        )

    @cached_property
    def example_weights(self) -> npt.NDArray[np.float32]:
        """Each example's weight in its batch's mean loss: 1 / size, or 0 for padding. Float32 (C or 1, K, B)."""
        inside = np.arange(max(self.widths, default=0)) < self.sizes[:, :, None]
        # Avoid dividing by 0; an empty batch is all padding anyway.
        return np.divide(inside, np.maximum(self.sizes, 1)[:, :, None], dtype=np.float32)

    def select_clients(self, places: Integers) -> Integers:
        """Return the batch sizes of the clients at these indices, (len(places), K)."""
        return self.sizes.repeat(len(places), axis=0) if self.alike else self.sizes[places]

    def get_client_sizes(self, place: int) -> list[int]:
        """Return the batch sizes of the client at this index."""
        return [int(size) for size in self.sizes[0 if self.alike else place] if size]


@dataclass(frozen=True)
class Batches:
    """The batches of C clients over K steps, where K is the largest number of steps of any client.

    Attributes
    ----------
    positions : (C, K, B) indices into each client's examples. A short batch is padded by repeating its last index.
    cuts : the size of each batch.
    round : the round for which the batches were drawn; that of the first client if they differ.
    """

    positions: Integers
    cuts: BatchSizes
    round: int = 0

    @property
    def steps(self) -> Integers:
        """The number of steps of each client, (C,)."""
        return np.full(len(self.positions), self.cuts.steps[0]) if self.cuts.alike else self.cuts.steps

    @property
    def examples(self) -> Integers:
        """The number of examples that each client processes, including repeats, (C,)."""
        return np.full(len(self.positions), self.cuts.examples[0]) if self.cuts.alike else self.cuts.examples

    @cached_property
    def longest_first(self) -> Integers | None:
        """The indices that sort the clients by descending number of steps, or None if they are already sorted."""
        if self.cuts.alike or (self.cuts.steps[1:] <= self.cuts.steps[:-1]).all():
            return None
        return np.argsort(-self.cuts.steps, kind="stable")  # A stable sort keeps the order reproducible.

    def select_clients(self, order: Integers) -> Batches:
        """Return the batches of the clients in another order."""
        cuts = self.cuts if self.cuts.alike else BatchSizes.from_sizes(self.cuts.sizes[order])
        return Batches(self.positions[order], cuts, self.round)


def count_processed_examples(work: LocalWork, counts: Integers) -> Integers:
    """Return how many examples clients with `counts` examples process in a round, without drawing the batches."""
    if work.epochs is not None:
        return _count_usable(work, counts) * work.epochs
    assert work.local_steps is not None
    return np.minimum(counts, work.step_examples) * work.local_steps


def draw(
    work: LocalWork,
    seed: int,
    round: int | Integers,
    clients: Integers,
    counts: Integers,
    taken: Integers | None = None,
) -> Batches:
    """Draw one round's batches for C >= 1 clients that hold `counts` (C,) examples.

    Each client has an endless stream of examples: a sequence of seeded permutations of its data.

    - `local_epochs` cuts each permutation into batches of `batch_size`; the last batch may be short.
    - `local_steps` cuts that many batches of min(batch_size, count) from the stream; a batch may span two permutations.
    - In both cases, `drop_last` skips the examples after the last full batch of each permutation.
    - A client whose examples fit into one batch is not shuffled, because shuffling would only change rounding.
    - A client without examples takes no steps.
    - With `accumulate`, a batch holds the examples of all its parts.

    By default every round starts a new stream. With `carry_batches` a client has one stream for the whole run and
    continues where it stopped. `taken` (C,) is the number of rounds in which it has taken part; None means zero.

    `round` is one number, or one for each client (C,).
    """
    if not work.carry_batches and (counts == counts[0]).all():
        return _draw_equal_sized(work, seed, round, clients, counts)
    carried = np.zeros_like(counts) if taken is None else taken
    starts, sizes, inside, first = _cut_streams(work, counts, carried if work.carry_batches else np.zeros_like(counts))
    whole = counts <= work.step_examples
    if whole.all():
        return Batches(inside, BatchSizes.from_sizes(sizes), _get_first(round))
    key = rng.digest(seed, "batches.carried") if work.carry_batches else rng.digest_rounds(seed, "batches", round)
    stream, heads = _draw_streams(key, clients, counts, (starts + sizes).max(axis=1), ~whole, first)
    positions = stream[starts[:, :, None] + inside + heads[:, None, None]]  # (C, K, B)
    if whole.any():
        positions = np.where(whole[:, None, None], inside, positions)  # Unshuffled clients have no stream.
    return Batches(positions, BatchSizes.from_sizes(sizes), _get_first(round))


def _get_first(round: int | Integers) -> int:
    return int(round[0]) if isinstance(round, np.ndarray) else round


def _draw_equal_sized(
    work: LocalWork, seed: int, round: int | Integers, clients: Integers, counts: Integers
) -> Batches:
    """Draw batches for clients that have the same number of examples. The batch sizes are computed only once."""
    count = int(counts[0])
    places, cuts, length = _plan_one_client(work, count)
    # A batch that holds all examples needs no shuffling.
    if count <= work.step_examples:
        return Batches(np.broadcast_to(places, (len(clients), *places.shape)), cuts, _get_first(round))
    key = rng.digest_rounds(seed, "batches", round)
    epochs = [rng.permutations(key, clients, counts, epoch) for epoch in range(-(-length // count))]
    stream = epochs[0] if len(epochs) == 1 else np.concatenate(epochs, axis=1)
    return Batches(stream.take(places, axis=1), cuts, _get_first(round))


@lru_cache(maxsize=64)
def _plan_one_client(work: LocalWork, count: int) -> tuple[Integers, BatchSizes, int]:
    """Plan the batches of a client with `count` examples, as indices into its shuffled sequence of examples.

    Return the indices (steps, batch), the size of each batch, and the length of the sequence.
    """
    starts, sizes, inside, _ = _cut_streams(work, np.array([count]), np.array([0]))
    places = inside[0] if count <= work.step_examples else starts[0, :, None] + inside[0]
    return places, BatchSizes.from_sizes(sizes), int((starts + sizes).max(initial=0))


def _count_usable(work: LocalWork, counts: Integers) -> Integers:
    """Return how many examples of each permutation are used."""
    full = np.maximum(np.minimum(counts, work.step_examples), 1)
    return counts // full * full if work.drop_last else counts


def _cut_streams(work: LocalWork, counts: Integers, taken: Integers) -> tuple[Integers, Integers, Integers, Integers]:
    """Cut each client's stream (its examples in shuffled order, repeated as needed) into batches.

    Returns
    -------
    starts : (C, K) the index in the stream at which each batch starts.
    sizes : (C, K) the size of each batch.
    offsets : (C, K, B) the indices of a batch's examples, relative to its start.
    first : (C,) the number of the permutation that holds the first batch. The stream begins with this permutation.
    """
    usable = _count_usable(work, counts)
    if work.local_steps is not None:
        full = np.minimum(counts, work.step_examples)[:, None]
        each = np.maximum(usable, 1)[:, None]
        # The examples processed before each step (C, K), as complete permutations and the offset in the next one.
        passes, within = np.divmod(full * (taken[:, None] * work.local_steps + np.arange(work.local_steps)), each)
        first = passes[:, 0]
        # Multiply by `counts`, because the stream also contains the examples that `drop_last` skips.
        starts = (passes - first[:, None]) * counts[:, None] + within
        sizes = np.broadcast_to(full, starts.shape)
    else:
        assert work.epochs is not None
        first = taken * work.epochs
        per_epoch = -(-usable // work.step_examples)
        steps = np.arange(int(per_epoch.max(initial=0)) * work.epochs)
        epoch, batch = np.divmod(steps, np.maximum(per_epoch, 1)[:, None])
        inside = batch * work.step_examples
        sizes = np.where(epoch < work.epochs, np.clip(usable[:, None] - inside, 0, work.step_examples), 0)
        # Steps that a client does not take must not lengthen its stream.
        starts = np.where(sizes > 0, epoch * counts[:, None] + inside, 0)
    last = np.maximum(sizes - 1, 0)[:, :, None]
    return starts, sizes, np.minimum(np.arange(int(sizes.max(initial=0))), last), first


_ENTRIES_PER_DRAW = 1 << 18
"""The number of permutation entries drawn per call: large enough to need few calls, small enough to stay in cache."""


def _draw_streams(
    key: rng.Key,
    clients: Integers,
    counts: Integers,
    lengths: Integers,
    shuffled: npt.NDArray[np.bool_],
    first: Integers,
) -> tuple[Integers, Integers]:
    """Draw each client's shuffled sequence of examples (its stream).

    Return all streams in one array, and the index (C,) at which each begins.

    A stream begins with permutation number `first` (C,) and holds enough whole permutations for `lengths` (C,)
    examples. Clients that are not shuffled have empty streams.
    """
    epochs = np.where(shuffled, -(-lengths // np.maximum(counts, 1)), 0)
    rows = np.repeat(np.arange(len(clients)), epochs)  # One row per permutation, grouped by client.
    epoch = first[rows] + np.arange(len(rows)) - np.repeat(np.cumsum(epochs) - epochs, epochs)
    width = int(counts[rows].max(initial=1))
    chunk = max(1, _ENTRIES_PER_DRAW // width)
    parts = [np.zeros(0, np.int64)]
    for begin in range(0, len(rows), chunk):
        some = slice(begin, begin + chunk)
        here = rows[some]
        keys = key[:, here] if isinstance(key, np.ndarray) else key
        order = rng.permutations(keys, clients[here], counts[here], epoch[some])
        # Remove the padding: all rows are as wide as the largest client's permutation.
        parts.append(order[np.arange(order.shape[1]) < counts[here, None]])
    sizes = epochs * counts
    return np.concatenate(parts), np.where(shuffled, np.cumsum(sizes) - sizes, 0)
