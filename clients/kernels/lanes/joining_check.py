"""Check on this machine that joining lanes changes no bit.

MKL and PyTorch choose their code by the processor, and by the shapes and strides of the operands. On Intel processors,
for example, a batch of one example rounds differently for one client than for several. No list of such cases would
stay complete, so the check takes real steps of the `dense` kernel on random numbers, joined and lane by lane.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.lanes.dense_layers import DenseStepper, build_mlp_stepper
from fedsim.clients.kernels.lanes.joined_loss import build_joined_stepper
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.core import Layout, LocalTrainingConfig
from fedsim.task.losses.cross_entropy import CrossEntropy

LANE_SIZES = (1, 2, 1, 3)
"""Lone clients take other code than several, and each lane starts at another alignment."""
MIN_VALUES = 512
"""A small model gets more lanes, because two ways to round often agree on a few values."""
MAX_REPEATS = 4
RATE = 0.3
"""With a small rate, the weights would absorb the last bits of the gradients."""


@cache
def is_joining_exact(
    layout: Layout, batch_size: int, capacity: int, *, is_plain_sgd: bool, mixes_rates: bool = False
) -> bool:
    """Return whether joined lanes of up to `capacity` clients keep their bits in a step with this padded batch size.

    With `mixes_rates`, each lane has another learning rate.
    """
    repeats = min(MIN_VALUES // layout.size + 1, MAX_REPEATS)
    ends = [end for end in accumulate(LANE_SIZES * repeats, initial=0) if end <= max(capacity, 3)]
    lanes = np.arange(len(ends) - 1).repeat(np.diff(ends))
    rates = (RATE / (1 + lanes * mixes_rates / len(ends))).tolist()
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int) -> Tensor:
        return torch.rand((len(lanes), *shape), generator=generator, dtype=torch.float32, device="cpu").sub_(0.5)

    with torch.inference_mode():
        weights = [draw(*shape).mul_(4 / shape[-1] ** 0.5) for shape in layout.shapes]
        x = draw(2 * batch_size, layout.shapes[0][1])
        y = torch.randint(layout.shapes[-1][0], x.shape[:2], generator=generator, device="cpu")

        def train(stepper: DenseStepper, rows: slice) -> list[Tensor]:
            update = replace(_choose_settings(is_plain_sgd), rate=rates[rows][0])
            return _take_two_steps(stepper, [w[rows] for w in weights], x[rows].clone(), y[rows], update)

        joined = train(build_joined_stepper(layout, lanes, rates), slice(None))
        separate = build_mlp_stepper(layout, CrossEntropy())
        return all(
            torch.equal(together[first:last], alone)
            for first, last in pairwise(ends)
            for together, alone in zip(joined, train(separate, slice(first, last)), strict=True)
        )


def _take_two_steps(
    stepper: DenseStepper, starts: Sequence[Tensor], x: Tensor, y: Tensor, update: OptimizerStepSettings
) -> list[Tensor]:
    """Return the weights and the losses after a step without a drift correction, and one with it."""
    weights = tuple(start.clone() for start in starts)
    slots = tuple(() if update.is_plain_sgd else (torch.zeros_like(start),) for start in starts)
    stacked = StackedClientParameters(weights, tuple(starts), slots)
    size = x.shape[1] // 2
    scale = x.new_full((1, size), 1 / size)
    first = stepper.step(stacked, LocalStepMinibatches(x[:, :size], y[:, :size], scale), update)
    corrected = replace(stacked, shift=stacked.starts)
    second = stepper.step(corrected, LocalStepMinibatches(x[:, size:], y[:, size:], scale), replace(update, decay=0.3))
    return [*weights, first, second]


@cache
def _choose_settings(is_plain_sgd: bool) -> OptimizerStepSettings:
    work = LocalTrainingConfig(lr=RATE)
    if not is_plain_sgd:
        work = replace(work, momentum=0.9, weight_decay=0.1, proximal_mu=0.1)
    return OptimizerStepSettings.from_config(work)
