"""Draw the mini-batches of local training for several clients at once.

A client's batches depend only on the seed, the round, the client's ID and its number of examples. They never depend
on which other clients train at the same time.

In the shapes of this module, C is the number of clients, K the number of local steps and B the batch size.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import numpy.typing as npt

from fedsim.core import LocalTrainingConfig, rng
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.group_lengths import count_planned_steps, split_by_length

Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class BatchSizes:
    """The size of each client's batch in each local step of a round, and totals derived from these sizes.

    Attributes
    ----------
    sizes : (clients, steps) the size of each batch, or 0 after a client's last step. It has one row if `is_uniform`.
    steps : the number of local steps for each row of `sizes`.
    examples : the number of examples processed for each row of `sizes`, including repeats.
    is_uniform : whether all clients have the same batch sizes, which are then stored only once.
    """

    sizes: Integers
    steps: Integers
    examples: Integers
    is_uniform: bool

    @classmethod
    def from_sizes(cls, sizes: Integers) -> BatchSizes:
        """Create a `BatchSizes` from an array of batch sizes with one row per client and one column per local step."""
        steps = np.add.reduce(np.sign(sizes), 1, np.int64)
        return cls(sizes, steps, examples=np.add.reduce(sizes, 1, np.int64), is_uniform=len(sizes) == 1)

    @cached_property
    def active_counts(self) -> list[int]:
        """For each local step, the number of rows of `sizes` that are still training."""
        return [count for count in np.count_nonzero(self.sizes, axis=0).tolist() if count]

    @cached_property
    def max_sizes(self) -> list[int]:
        """The size of the largest batch in each step."""
        return list(self.sizes.max(axis=0).tolist())

    @cached_property
    def example_weights(self) -> npt.NDArray[np.float32]:
        """Each example's weight in the mean loss of its batch: 1 / batch size, or 0 for padding.

        The shape is (clients, steps, batch), with a single row if all clients have the same batch sizes.
        """
        is_example = np.arange(max(self.max_sizes, default=0)) < self.sizes[:, :, None]
        # Avoid dividing by 0; an empty batch is all padding anyway.
        return np.divide(is_example, np.maximum(self.sizes, 1)[:, :, None], dtype=np.float32)

    def select_clients(self, indices: Integers) -> Integers:
        """Return the batch sizes of the selected clients, with one row per client and one column per local step."""
        return self.sizes.repeat(len(indices), axis=0) if self.is_uniform else self.sizes[indices]

    def get_client_batch_sizes(self, index: int) -> list[int]:
        """Return the size of each batch that one client trains on in this round."""
        return [int(size) for size in self.sizes[0 if self.is_uniform else index] if size]


@dataclass(frozen=True)
class Batches:
    """The mini-batches of several clients for one round, as indices into each client's examples.

    Attributes
    ----------
    positions : the indices, (clients, steps, batch). The array has as many steps as the client that trains longest. A
        short batch is padded by repeating its last index.
    batch_sizes : the size of each batch without padding.
    round : the round for which the batches were drawn. If the clients' rounds differ, this is the first client's.
    """

    positions: Integers
    batch_sizes: BatchSizes
    round: int = 0

    @property
    def steps(self) -> Integers:
        """The number of local steps that each client takes in this round."""
        return (
            np.full(len(self.positions), self.batch_sizes.steps[0])
            if self.batch_sizes.is_uniform
            else self.batch_sizes.steps
        )

    @property
    def examples(self) -> Integers:
        """The number of examples that each client processes in this round, including repeats."""
        return (
            np.full(len(self.positions), self.batch_sizes.examples[0])
            if self.batch_sizes.is_uniform
            else self.batch_sizes.examples
        )

    @cached_property
    def client_order_by_step_count(self) -> Integers | None:
        """The indices that sort the clients by descending number of steps, or None if they are already sorted."""
        if self.batch_sizes.is_uniform or (self.batch_sizes.steps[1:] <= self.batch_sizes.steps[:-1]).all():
            return None
        return np.argsort(-self.batch_sizes.steps, kind="stable")  # A stable sort keeps the order reproducible.

    def select_clients(self, order: Integers) -> Batches:
        """Return a round's mini-batches with the clients selected and reordered by the indices in `order`."""
        batch_sizes = (
            self.batch_sizes if self.batch_sizes.is_uniform else BatchSizes.from_sizes(self.batch_sizes.sizes[order])
        )
        return Batches(self.positions[order], batch_sizes, self.round)

    def stop_after(self, max_steps: Integers | None) -> Batches:
        """Keep each client's first `max_steps` batches. None keeps all."""
        if max_steps is None or (max_steps >= self.steps).all():
            return self
        steps = np.arange(np.minimum(max_steps, self.steps).max())
        sizes = np.where(steps < max_steps[:, None], self.batch_sizes.sizes[:, steps], 0)
        positions = self.positions[:, : len(steps), : sizes.max(initial=0)]
        return Batches(np.ascontiguousarray(positions), BatchSizes.from_sizes(sizes), self.round)


def count_processed_examples(work: LocalTrainingConfig, counts: Integers) -> Integers:
    """Return how many examples clients with `counts` examples process in a round, without drawing the batches."""
    if work.epochs is not None:
        return _count_usable_examples(work, counts) * work.epochs
    assert work.local_steps is not None
    return np.minimum(counts, work.examples_per_step) * work.local_steps


def draw_lane_batches(
    work: LocalTrainingConfig,
    seed: int,
    round: int,
    clients: Integers,
    counts: Integers,
    adjustments: TrainingAdjustments,
) -> Batches:
    """Like `draw_batches`, with what the adjustments say about a lane's draws and steps."""
    rounds = adjustments.get_rounds_for_rng_seed(round)
    batches = draw_batches(
        work, seed, rounds, clients, counts, adjustments.completed_rounds, adjustments.completed_steps
    )
    return batches.stop_after(adjustments.max_steps)


def draw_batches(
    work: LocalTrainingConfig,
    seed: int,
    round: int | Integers,
    clients: Integers,
    counts: Integers,
    completed_rounds: Integers | None = None,
    completed_steps: Integers | None = None,
) -> Batches:
    """Draw the mini-batches on which some clients train in one round.

    Each client reads from an endless sequence of examples, which consists of seeded permutations of its data.

    - `local_epochs` cuts each permutation into batches of `batch_size`. The last batch may be short.
    - `local_steps` takes that many batches of min(batch_size, count) examples. A batch may span two permutations.
    - In both cases, `drop_last` skips the examples after the last full batch of each permutation.
    - A client whose examples fit into one batch is not shuffled, because shuffling would only change rounding.
    - A client without examples takes no steps.
    - With gradient accumulation (`accumulate`), a batch holds the examples of all its parts.

    By default, every round starts a new sequence. With `carry_batches`, a client continues where it stopped.

    Parameters
    ----------
    work : the settings of local training.
    seed : the run's seed.
    round : the round number, or one round number per client.
    clients : the IDs of at least one client.
    counts : the number of examples of each of these clients.
    completed_rounds : the number of rounds in which each client has taken part, for `carry_batches`. None means 0.
    completed_steps : each client's steps in these rounds, if it did not always take all.
    """
    if not work.carry_batches:
        completed_steps = None
    elif completed_steps is None and completed_rounds is not None:
        completed_steps = completed_rounds * count_planned_steps(work, counts, clients)
    if work.group_lengths is None:
        return _draw_batches(work, seed, round, clients, counts, completed_steps)
    parts = []
    for own, rows in split_by_length(work, clients):
        rounds = round[rows] if isinstance(round, np.ndarray) else round
        completed = None if completed_steps is None else completed_steps[rows]
        parts.append((rows, _draw_batches(own, seed, rounds, clients[rows], counts[rows], completed)))
    return parts[0][1] if len(parts) == 1 else _join_batches(parts, len(clients), _get_round_of_first_client(round))


def _join_batches(parts: list[tuple[Integers, Batches]], count: int, round: int) -> Batches:
    """Put the batches of each part into its rows, padded to the most steps and the largest batch."""
    shape = np.max([part.positions.shape[1:] for _, part in parts], axis=0)
    positions = np.zeros((count, *shape), np.int64)
    sizes = np.zeros(positions.shape[:2], np.int64)
    for rows, part in parts:
        _, steps, width = part.positions.shape
        sizes[rows, :steps] = part.batch_sizes.sizes
        if width:
            positions[rows, :steps] = part.positions[:, :, np.minimum(np.arange(shape[1]), width - 1)]
    return Batches(positions, BatchSizes.from_sizes(sizes), round)


def _draw_batches(
    work: LocalTrainingConfig,
    seed: int,
    round: int | Integers,
    clients: Integers,
    counts: Integers,
    completed_steps: Integers | None,
) -> Batches:
    if not work.carry_batches and _have_equal_batches(work, counts):
        return _draw_equal_sized_batches(work, seed, round, clients, counts)
    carried = np.zeros_like(counts) if completed_steps is None else completed_steps
    starts, sizes, offsets, first = _cut_examples_into_batches(work, counts, carried)
    fits_one_batch = counts <= work.examples_per_step
    if fits_one_batch.all():
        return Batches(offsets, BatchSizes.from_sizes(sizes), _get_round_of_first_client(round))
    key = (
        rng.derive_rng_key(seed, "batches.carried")
        if work.carry_batches
        else rng.derive_round_rng_keys(seed, "batches", round)
    )
    sequences, sequence_starts = _draw_example_sequences(
        key, clients, counts, (starts + sizes).max(axis=1), ~fits_one_batch, first
    )
    positions = sequences[starts[:, :, None] + offsets + sequence_starts[:, None, None]]  # (C, K, B)
    if fits_one_batch.any():
        positions = np.where(fits_one_batch[:, None, None], offsets, positions)  # These clients are not shuffled.
    return Batches(positions, BatchSizes.from_sizes(sizes), _get_round_of_first_client(round))


def _have_equal_batches(work: LocalTrainingConfig, counts: Integers) -> bool:
    """Return whether the clients are equally large, or all end their steps within their first permutation."""
    if (counts == counts[0]).all():
        return True
    ends_early = work.local_steps is not None and counts.min() > work.local_steps * work.examples_per_step
    # All permutations are drawn at once, each as wide as the largest.
    return bool(ends_early and len(counts) * counts.max() <= _ENTRIES_PER_DRAW)


def _get_round_of_first_client(round: int | Integers) -> int:
    return int(round[0]) if isinstance(round, np.ndarray) else round


def _draw_equal_sized_batches(
    work: LocalTrainingConfig, seed: int, round: int | Integers, clients: Integers, counts: Integers
) -> Batches:
    """Draw batches that lie at the same places of each client's sequence."""
    count = int(counts[0])
    indices, batch_sizes, length = _plan_client_batches(work, count)
    # A batch that holds all examples needs no shuffling.
    if count <= work.examples_per_step:
        return Batches(
            np.broadcast_to(indices, (len(clients), *indices.shape)), batch_sizes, _get_round_of_first_client(round)
        )
    key = rng.derive_round_rng_keys(seed, "batches", round)
    epochs = [rng.draw_permutations(key, clients, counts, epoch) for epoch in range(-(-length // count))]
    sequences = epochs[0] if len(epochs) == 1 else np.concatenate(epochs, axis=1)
    return Batches(sequences.take(indices, axis=1), batch_sizes, _get_round_of_first_client(round))


@lru_cache(maxsize=64)
def _plan_client_batches(work: LocalTrainingConfig, count: int) -> tuple[Integers, BatchSizes, int]:
    """Plan the batches of a client with `count` examples, as indices into its shuffled sequence of examples.

    Return the indices (steps, batch), the size of each batch, and the required length of the sequence.
    """
    starts, sizes, offsets, _ = _cut_examples_into_batches(work, np.array([count]), np.array([0]))
    indices = offsets[0] if count <= work.examples_per_step else starts[0, :, None] + offsets[0]
    return indices, BatchSizes.from_sizes(sizes), int((starts + sizes).max(initial=0))


def _count_usable_examples(work: LocalTrainingConfig, counts: Integers) -> Integers:
    """Return how many of each client's examples are used per epoch. `drop_last` leaves out an incomplete batch."""
    full = np.maximum(np.minimum(counts, work.examples_per_step), 1)
    return counts // full * full if work.drop_last else counts


def _cut_examples_into_batches(
    work: LocalTrainingConfig, counts: Integers, completed_steps: Integers
) -> tuple[Integers, Integers, Integers, Integers]:
    """Compute where each mini-batch lies in a client's sequence of training examples.

    The sequence consists of one shuffled copy of the client's data per epoch.

    Returns
    -------
    starts : (clients, steps) the index in the sequence at which each batch starts.
    sizes : (clients, steps) the size of each batch.
    offsets : (clients, steps, batch) the indices of a batch's examples, relative to its start.
    first : for each client, the number of the epoch (one permutation of its examples) with which its sequence begins.
    """
    usable = _count_usable_examples(work, counts)
    if work.local_steps is not None:
        full = np.minimum(counts, work.examples_per_step)[:, None]
        epoch_length = np.maximum(usable, 1)[:, None]
        # The examples processed before each step (C, K), as complete permutations and the offset in the next one.
        passes, within = np.divmod(full * (completed_steps[:, None] + np.arange(work.local_steps)), epoch_length)
        first = passes[:, 0]
        # Multiply by `counts`, because the sequence also contains the examples that `drop_last` skips.
        starts = (passes - first[:, None]) * counts[:, None] + within
        sizes = np.broadcast_to(full, starts.shape)
    else:
        assert work.epochs is not None
        per_epoch = -(-usable // work.examples_per_step)
        steps = np.arange(int(per_epoch.max(initial=0)) * work.epochs)
        first, begun = np.divmod(completed_steps, np.maximum(per_epoch, 1))
        epoch, batch = np.divmod(begun[:, None] + steps, np.maximum(per_epoch, 1)[:, None])
        epoch_offsets = batch * work.examples_per_step
        is_taken = steps < per_epoch[:, None] * work.epochs
        sizes = np.where(is_taken, np.clip(usable[:, None] - epoch_offsets, 0, work.examples_per_step), 0)
        # Steps that a client does not take must not lengthen its sequence.
        starts = np.where(sizes > 0, epoch * counts[:, None] + epoch_offsets, 0)
    last = np.maximum(sizes - 1, 0)[:, :, None]
    return starts, sizes, np.minimum(np.arange(int(sizes.max(initial=0))), last), first


_ENTRIES_PER_DRAW = 1 << 18
"""The number of permutation entries drawn per call: large enough to need few calls, small enough to stay in cache."""


def _draw_example_sequences(
    key: rng.Key,
    clients: Integers,
    counts: Integers,
    lengths: Integers,
    shuffled: npt.NDArray[np.bool_],
    first: Integers,
) -> tuple[Integers, Integers]:
    """Draw the order in which each client reads its examples: one random permutation per epoch, concatenated.

    Return all clients' sequences in one array, and the index at which each client's sequence begins.

    Parameters
    ----------
    key : the seed of the permutations.
    counts : each client's number of examples.
    lengths : the minimum length of each client's sequence.
    shuffled : whether each client needs shuffling. The other clients get an empty sequence.
    first : for each client, the number of the epoch with which its sequence begins.
    """
    epochs = np.where(shuffled, -(-lengths // np.maximum(counts, 1)), 0)
    rows = np.repeat(np.arange(len(clients)), epochs)  # One row per permutation, grouped by client.
    epoch = first[rows] + np.arange(len(rows)) - np.repeat(np.cumsum(epochs) - epochs, epochs)
    width = int(counts[rows].max(initial=1))
    chunk = max(1, _ENTRIES_PER_DRAW // width)
    parts = [np.zeros(0, np.int64)]
    for begin in range(0, len(rows), chunk):
        chunk_slice = slice(begin, begin + chunk)
        owners = rows[chunk_slice]
        keys = key[:, owners] if isinstance(key, np.ndarray) else key
        order = rng.draw_permutations(keys, clients[owners], counts[owners], epoch[chunk_slice])
        # Remove the padding: all rows are as wide as the largest client's permutation.
        parts.append(order[np.arange(order.shape[1]) < counts[owners, None]])
    sizes = epochs * counts
    return np.concatenate(parts), np.where(shuffled, np.cumsum(sizes) - sizes, 0)
