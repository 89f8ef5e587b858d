"""A seeded random projection that shortens long vectors and preserves their norms in expectation.

This is CountSketch (Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002): coordinate
j is added to bucket b(j) with sign s(j). The projection S is linear, costs O(d) per row, and E ||S x||^2 = ||x||^2.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.core import Task
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.rng import derive_rng_key, draw_random_bits
from fedsim.pipeline.sums import ROWS_PER_READ

if TYPE_CHECKING:
    from fedsim.clients.node import Node

MAX_UNPROJECTED_SIZE = 8192
"""Vectors up to this length are not projected."""
NUM_BUCKETS = 2048
"""The length of a projected vector. The relative error of a squared norm is about sqrt(2 / length)."""


class RandomProjection:
    """Shortens long vectors, such as client updates, to 2048 entries with a seeded random projection.

    The projection preserves squared norms in expectation. Vectors with at most 8192 entries keep their length, and are
    only converted to float64. With `exact=True`, all vectors keep their length.
    """

    def __init__(self, seed: int, size: int, *, exact: bool = False) -> None:
        self._exact = exact or size <= MAX_UNPROJECTED_SIZE
        self.width = size if self._exact else NUM_BUCKETS
        if not self._exact:
            random_bits = draw_random_bits(derive_rng_key(seed, "sketch"), np.arange(size))
            # The lowest bits choose the bucket, and the highest bit the sign.
            self._bucket = (random_bits % np.uint64(NUM_BUCKETS)).astype(np.int64)
            self._sign = np.where(random_bits >> np.uint64(63), 1.0, -1.0)

    def to_device(self, device: TrainingDevice) -> RandomProjection:
        """Return a copy of this random projection whose arrays are on `device`, to avoid repeated transfers."""
        moved = copy(self)
        if not self._exact:
            moved._bucket = device.move_array_or_reuse_copy("sketch buckets", self._bucket)
            moved._sign = device.move_array_or_reuse_copy("sketch signs", self._sign)
        return moved

    def apply(self, rows: npt.NDArray[np.float32]) -> Vector:
        """Project each row of `rows` to a shorter vector, and return the results as a float64 NumPy array."""
        if self._exact:
            return np.asarray(rows).astype(np.float64)
        sketched = np.empty((len(rows), self.width))
        for index, row in enumerate(rows):
            sketched[index] = np.bincount(self._bucket, weights=self._sign * row, minlength=self.width)
        return sketched


def project_updates_for_probe(
    node: Node,
    params: Parameters,
    clients: Ids,
    round: int,
    sketch: RandomProjection,
    order: ClientInstructions = NO_INSTRUCTIONS,
) -> tuple[Vector, Vector]:
    """Return random projections of the update that each client would train in `round`, and of its stored update.

    A missing stored update counts as zero. The clients' state does not change.
    """
    delivery = node.begin_task(Task(round, params, clients, {}, instructions=order)).delivery
    sketch = sketch.to_device(node.device)
    fresh = np.zeros((len(clients), sketch.width))
    stale = np.zeros((len(clients), sketch.width))
    first = 0
    for lane in delivery.train_without_update_checks(clients):
        fresh[first : first + len(lane.clients)] = sketch.apply(lane.deltas)
        first += len(lane.clients)
    if DELTA in node.store:
        for first in range(0, len(clients), ROWS_PER_READ):
            positions, rows = node.store.read(DELTA, clients[first : first + ROWS_PER_READ])
            stale[first + positions] = sketch.apply(rows)
    return fresh, stale


def project_updates(node: Node, params: Parameters, clients: Ids, round: int, sketch: RandomProjection) -> Vector:
    """Return a random projection of each client's update in `round`, or NaN if it fails. Nothing is stored."""
    projections = np.full((len(clients), sketch.width), np.nan)
    sketch = sketch.to_device(node.device)
    node.store.begin_round(round)
    # A drift correction would hide the differences between the clients, and faults belong to real rounds.
    delivery = node.prepare(Task(round, params, clients, {}), node.hooks.without_strategy()).delivery
    delivery.faults = None
    for lane in delivery.iterate_valid_lanes():
        projections[clients.searchsorted(lane.clients)] = sketch.apply(lane.deltas)
    return projections
