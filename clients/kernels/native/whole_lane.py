"""Train all clients of a lane in one call of the library, with the bits that `Client` gives for each of them."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.native.arrays import Floats, as_floats
from fedsim.clients.kernels.native.client import Lane, Workspace
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.lasting_rows import is_long
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Vector
from fedsim.data.lazy import LazyData

_MAX_LOADED_BYTES = 1 << 22
_MIN_PREFETCHED_PRODUCTS = 60_000
"""With fewer products for an example, a step is too short to hide the reading of a lazy dataset's next batch."""


class WholeLane:
    """Trains the lanes whose steps need no Python. `is_possible` says whether the model and the data allow any."""

    def __init__(self, space: Workspace) -> None:
        self._space = space
        program = space.plan.program
        prefetches = isinstance(space.runner.data, LazyData) and program.products >= _MIN_PREFETCHED_PRODUCTS
        needs_python = space.is_random or program.batch_norms or program.statistics.size or prefetches
        self.is_possible = space.plan.has_cross_entropy and not needs_python and not is_long(len(space.weights))
        self._statistics = program.statistics.read()

    def accepts(self, adjustments: TrainingAdjustments) -> bool:
        return self.is_possible and not adjustments.step_hooks and self._space.takes_steps_itself(adjustments)

    def train(self, lane: Lane, models: Floats, deltas: Floats, losses: Vector) -> int:
        """Write the updates and the summed losses. Return how many clients trained; `Client` must train the rest.

        That leaves the clients that train for long, and lets PyTorch decide about labels that are out of range.
        """
        space = self._space
        network = self._space.network
        settings = lane.settings
        count, steps, _ = lane.batches.positions.shape
        sizes = np.empty((count, steps), np.int64)
        sizes[:] = lane.batches.batch_sizes.sizes
        rates = np.array([settings.for_local_step(k + 1).rate for k in range(steps)], np.float64)
        network.load(space.weights, self._statistics)
        network.restrict(settings.frozen, settings.private)
        trained = 0
        for rows in self._split(lane):
            examples = self._select_examples(lane, rows)
            if not network.has_labels(examples):
                break
            starts = as_floats(models if models.ndim == 1 else models[rows])
            shifts = None if lane.adjustments.shift is None else as_floats(lane.adjustments.shift[rows])
            sgd = Sgd.from_settings(settings, lane.slots[rows], shifts, starts)
            losses[rows] = network.train_clients(examples, sizes[rows], rates, sgd, starts, deltas[rows])
            trained = rows.stop
        return trained

    def _split(self, lane: Lane) -> Iterator[slice]:
        """Yield the clients of each call. A call is short enough for signals, and small enough for the cache."""
        space = self._space
        count, steps, stride = lane.batches.positions.shape
        if not steps or not 0 < stride <= space.network.pass_limit:
            return
        most = space.network.count_steps_per_call(stride) // steps
        if space.dataset is None:
            if not lane.batches.steps.all():
                return
            most = min(most, _MAX_LOADED_BYTES // (steps * stride * space.runner.source.bytes_per_example))
        if most:
            yield from (slice(first, min(first + most, count)) for first in range(0, count, most))

    def _select_examples(self, lane: Lane, rows: slice) -> Examples:
        runner = self._space.runner
        dataset = self._space.dataset
        batches = lane.batches
        clients = lane.clients[rows]
        names = runner.work.augment
        augment = TrainingImageAugmenter(names, runner.seed, batches.round) if names else None
        if dataset is None:
            x, y = data_loading.load_all_steps(runner.source, clients, batches, rows, augment)
            return Batch.from_tensors(x.flatten(0, 1), y.flatten(0, 1)).examples
        positions = batches.positions[rows]
        return dataset.select(clients, positions, None if augment is None else augment.list_moves(clients, positions))
