"""The label shift: how far the mix of labels that plain averaging sees lies from the mix in all data.

Client i has the shares q_i of the labels, and the weight a_i in the objective. In a round, plain averaging gives a
client that replies its a_i, divided by the sum over all that reply. With w_i as the mean of that over the rounds that
are not empty, and with weights that add up to 1,

    shift = ½ Σ_c |Σ_i w_i q_ic − Σ_i a_i q_ic|

If an example has several labels or none, each of the two mixes is first scaled to a sum of 1.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from fedsim.core.client_labels import ClientLabels
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import create_generator

NUM_PERMUTATIONS = 200
# Small cohorts are kept for the permutations, large ones are not, and the others while there is room.
_MAX_SMALL_COHORT = 50
_MIN_LARGE_COHORT = 2000
_MAX_KEPT_REPLIES = 500_000
_BLOCK_CELLS = 1 << 19


@dataclass(frozen=True, eq=False)
class LabelShift:
    """Each label's share in the `data` and in `training`, and the shifts that permuted schedules give `by_chance`."""

    labels: ClientLabels
    data: Vector
    training: Vector
    by_chance: Vector

    @property
    def value(self) -> float:
        return float(_measure_distance(self.training, self.data))


def add_round(plain_weights: Vector, weights: Vector, repliers: Ids) -> None:
    """Add a round's weights under plain averaging to `plain_weights` (N,). A buffer may hold a client twice."""
    own = weights[repliers]
    if (total := own.sum()) > 0:
        np.add.at(plain_weights, repliers, own / total)


def compute_shift(labels: ClientLabels, weights: Vector, plain_weights: Vector) -> LabelShift | None:
    """Return the shift without its values by chance, or None if training saw no label."""
    shares = labels.shares
    training = _mix(plain_weights, shares)
    if not training.any():
        return None
    return LabelShift(labels, _mix(weights, shares), training, np.zeros(0))


class ShiftMeter:
    """Collects the repliers of each round. Clients without weight, such as held-out ones, never count."""

    def __init__(self, weights: Vector) -> None:
        self._weights = weights
        self._is_counted = weights > 0
        self._counts_all = bool(self._is_counted.all())
        self._are_equal = np.ptp(weights[self._is_counted]) == 0
        self._plain_weights = np.zeros(len(weights))
        self._kept: list[Ids] = []
        self._num_kept = 0
        # For the rounds that are not kept, the sum of 1 / cohort size over those in which a client replied.
        self._rates = np.zeros(len(weights))

    def add_round(self, repliers: Ids) -> None:
        if not self._counts_all:
            repliers = repliers[self._is_counted[repliers]]
        if not len(repliers):
            return
        add_round(self._plain_weights, self._weights, repliers)
        # With equal weights, a permutation of the schedules only permutes the result.
        if self._are_equal:
            return
        has_room = len(repliers) < _MIN_LARGE_COHORT and self._num_kept + len(repliers) <= _MAX_KEPT_REPLIES
        if has_room or len(repliers) <= _MAX_SMALL_COHORT:
            self._kept.append(repliers)
            self._num_kept += len(repliers)
        else:
            np.add.at(self._rates, repliers, 1 / len(repliers))

    def measure(self, labels: ClientLabels, seed: int, clients: Ids | None = None) -> LabelShift | None:
        """Return the shift, or None if training saw no label. `labels` may be those of a sample of `clients`."""
        known = slice(None) if clients is None else clients
        shift = compute_shift(labels, self._weights[known], self._plain_weights[known])
        if shift is None:
            return None
        rows = np.flatnonzero(self._is_counted[known])
        shares = labels.select(rows).shares
        # Where these clients stand among all that count.
        columns = (np.cumsum(self._is_counted) - 1)[known][rows]
        mixes = (_mix(block[:, columns], shares) for block in self._permute_schedules(seed))
        by_chance = [_measure_distance(mix, shift.data) for mix in mixes]
        return replace(shift, by_chance=np.concatenate(by_chance))

    def _permute_schedules(self, seed: int) -> Iterator[Vector]:
        """Yield blocks (permutations, counted clients) of the weights that plain averaging would give."""
        counted = np.flatnonzero(self._is_counted)
        orders = _draw_orders(len(counted), seed)
        if self._are_equal:
            plain_weights = self._plain_weights[counted]
            yield from (plain_weights[order] for order in orders)
            return
        from scipy.sparse import csr_array

        places = np.cumsum(self._is_counted) - 1
        columns = places[np.concatenate([counted[:0], *self._kept])]
        starts = np.cumsum([0, *map(len, self._kept)])
        cohorts = csr_array((np.ones(len(columns)), columns, starts), (len(self._kept), len(counted)))
        weights = self._weights[counted]
        rates = self._rates[counted]
        # Client i follows the schedule order[k, i].
        for order in orders:
            # The sum of a large cohort's weights hardly depends on who is in it.
            factors = rates[order]
            if rates.any():
                factors *= rates.sum() / (factors @ weights)[:, None]
            if self._kept:
                by_schedule = np.empty(order.shape)
                np.put_along_axis(by_schedule, order, weights, axis=1)
                exact = cohorts.T @ (1 / (cohorts @ by_schedule.T))
                factors += np.take_along_axis(exact.T, order, axis=1)
            yield factors * weights


def _draw_orders(count: int, seed: int) -> Iterator[Ids]:
    """Yield blocks of random permutations."""
    generator = create_generator(seed, "participation.label_shift")
    size = max(1, _BLOCK_CELLS // count)
    if size >= NUM_PERMUTATIONS:
        yield generator.permuted(np.tile(np.arange(count), (NUM_PERMUTATIONS, 1)), axis=1)
        return
    # Each rotation of a long random permutation is as good as a new one, and much faster.
    rotations = np.lib.stride_tricks.sliding_window_view(np.tile(generator.permutation(count), 2), count)
    starts = generator.choice(count, NUM_PERMUTATIONS, replace=False)
    for first in range(0, NUM_PERMUTATIONS, size):
        yield rotations[starts[first : first + size]]


def _mix(weights: Vector, shares: Vector) -> Vector:
    mix = weights @ shares
    scaled: Vector = mix / np.maximum(mix.sum(axis=-1, keepdims=True), 1e-300)
    return scaled


def _measure_distance(first: Vector, second: Vector) -> Vector:
    distance: Vector = np.abs(first - second).sum(axis=-1) / 2
    return distance
