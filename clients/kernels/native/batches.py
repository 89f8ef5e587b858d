"""Draw a lane's batches in the library. For a small model, NumPy would take as long as the training."""

from __future__ import annotations

from ctypes import byref

import numpy as np

from fedsim.clients import batches
from fedsim.clients.batches import Batches, BatchSizes
from fedsim.clients.kernels.native import structs
from fedsim.clients.kernels.native.arrays import Integers, get_address
from fedsim.clients.kernels.native.library import load_library
from fedsim.core import LocalTrainingConfig, rng
from fedsim.core.client_hooks import TrainingAdjustments

_MAX_EXAMPLES = 1 << 16
"""For larger clients, NumPy's overhead does not matter, and it lets Python handle signals in between."""


def draw_lane_batches(
    work: LocalTrainingConfig,
    seed: int,
    round: int,
    clients: Integers,
    counts: Integers,
    adjustments: TrainingAdjustments,
) -> Batches:
    """Return the batches of `fedsim.clients.batches.draw_lane_batches`."""
    most = max(counts.tolist())
    is_plain = not work.carry_batches and work.group_lengths is None and adjustments.draw_rounds is None
    if not is_plain or not 0 < most <= _MAX_EXAMPLES:
        return batches.draw_lane_batches(work, seed, round, clients, counts, adjustments)
    count = len(clients)
    width = min(most, work.examples_per_step)
    epochs = work.epochs or 0
    steps_per_epoch = most // width if work.drop_last else -(-most // width)
    steps = work.local_steps or epochs * steps_per_epoch
    positions = np.zeros((count, steps, width), np.int64)
    sizes = np.zeros((count, steps), np.int64)
    clients = np.ascontiguousarray(clients, np.int64)
    counts = np.ascontiguousarray(counts, np.int64)
    scratch = np.empty(3 * most, np.int64)
    high, low = divmod(rng.derive_rng_key(seed, "batches", round), 2**64)
    draw = structs.Draw(low, high, count, steps, width, epochs, work.drop_last)
    draw.clients = get_address(clients, count, np.int64)
    draw.counts = get_address(counts, count, np.int64)
    draw.positions = get_address(positions, positions.size, np.int64)
    draw.sizes = get_address(sizes, sizes.size, np.int64)
    draw.scratch = get_address(scratch, scratch.size, np.int64)
    load_library().fedsim_draw_batches(byref(draw))
    return Batches(positions, BatchSizes.from_sizes(sizes), round).stop_after(adjustments.max_steps)
