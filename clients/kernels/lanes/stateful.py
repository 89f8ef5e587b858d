"""Train a model with batch normalization or dropout in lanes, to save operations on a GPU.

Each client has its own batch statistics, running statistics and dropout masks. Up to rounding, it gets the result of
the sequential kernel, which also takes the lanes that have too few clients or that have hooks in their steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.func import grad_and_value

from fedsim.clients.batches import Batches, draw_lane_batches
from fedsim.clients.kernels.base import Kernel, LaneResult
from fedsim.clients.kernels.data_loading import LocalStepMinibatches, as_readonly_tensor, copy_to_tensor
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.lanes.stateful_layers import LaneLayers, PaddedBatchMode
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.sequential import derive_step_seed
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters, make_gradients_writable
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import ModuleBuffers
from fedsim.models.modules.quiet_vmap import quiet_vmap
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.task import Loss


class StatefulLaneModel:
    """Differentiates a model for several clients at once, and updates their buffers in place.

    With `needs_two_examples`, a batch of one example uses the running statistics and leaves them unchanged.
    """

    def __init__(self, module: nn.Module, loss: Loss, layers: LaneLayers, *, needs_two_examples: bool = False) -> None:
        self.layers = layers
        self._module = module
        self._loss = loss
        self._needs_two_examples = needs_two_examples
        self._names = [name for name, value in module.named_parameters() if value.requires_grad]
        paths = (name.rpartition(".") for name in layers.buffers)
        self._slots = [(torch_private.get_buffers(module.get_submodule(path)), key) for path, _, key in paths]

    def differentiate(
        self,
        weights: Sequence[Tensor],
        buffers: Sequence[Tensor],
        masks: Sequence[Tensor],
        batch: LocalStepMinibatches,
        sizes: Sequence[int],
    ) -> tuple[list[Tensor], Tensor]:
        """Return the clients' gradients and losses. `sizes` are their batch sizes without padding."""
        scale = batch.example_weights.expand(len(sizes), -1)
        loss_scale = self._loss.reweight_for_masked_tokens(batch.y, scale)
        is_single = scale[:, 0] == 1 if self._needs_two_examples and 1 in sizes else None
        in_dims = (*[0] * 7, None if is_single is None else 0)
        gradients, losses = quiet_vmap(grad_and_value(self._compute_loss), in_dims)(
            list(weights), list(buffers), list(masks), batch.x, batch.y, scale, loss_scale, is_single
        )
        return gradients, losses

    def _compute_loss(
        self,
        weights: list[Tensor],
        buffers: list[Tensor],
        masks: list[Tensor],
        x: Tensor,
        y: Tensor,
        scale: Tensor,
        loss_scale: Tensor,
        is_single: Tensor | None,
    ) -> Tensor:
        own_buffers = [owner[key] for owner, key in self._slots]
        # A layer counts its batches itself, also those that it should not.
        counters = [] if is_single is None else [(b, b.clone()) for b in buffers if not b.is_floating_point()]
        self._put_buffers(buffers)
        try:
            with PaddedBatchMode(scale, self.layers.dropouts, masks, is_single):
                output = call_with_parameters(self._module, dict(zip(self._names, weights, strict=True)), x)
        finally:
            self._put_buffers(own_buffers)
        if is_single is not None:
            for counter, before in counters:
                counter.copy_(torch.where(is_single, before, counter))
        return self._loss.compute_weighted_loss_sum(output, y, loss_scale)

    def _put_buffers(self, buffers: Sequence[Tensor | None]) -> None:
        for (owner, key), buffer in zip(self._slots, buffers, strict=True):
            owner[key] = buffer


@dataclass
class StatefulStepper:
    """Takes the local steps of one lane, in order. Its arrays list the clients with the most steps first."""

    model: StatefulLaneModel
    seed: int = 0
    round: int = 0
    clients: Sequence[int] = ()
    sizes: Sequence[Sequence[int]] = ()
    buffers: Sequence[Tensor] = ()
    number: int = 0

    name = "vmap"

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters and buffers by one step, and return their losses before it."""
        self.number += 1
        count, width = batch.x.shape[:2]
        sizes = [row[self.number - 1] for row in self.sizes[:count]]
        keys = [derive_step_seed(self.seed, self.round, client, self.number) for client in self.clients[:count]]
        masks = self.model.layers.draw_masks(keys, sizes, width, batch.x.device)
        buffers = [rows[:count] for rows in self.buffers]
        gradients, losses = self.model.differentiate(stacked.weights, buffers, masks, batch, sizes)
        stacked.apply_gradients(update, make_gradients_writable(gradients), self.model.layers.unused)
        return losses


@dataclass(frozen=True, eq=False)
class StatefulLaneKernel:
    """Trains a lane with `lanes` if its average step has at least `min_clients` clients, and else with `sequential`."""

    model: StatefulLaneModel
    lanes: LaneKernel
    sequential: Kernel
    module_buffers: ModuleBuffers | None
    min_clients: int

    name = "vmap"

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train a group of clients for one round, and return their updates and buffers."""
        lanes = self.lanes
        size = self.lanes.layout.size
        counts = lanes.source.example_counts[clients]
        batches = draw_lane_batches(lanes.work, lanes.seed, round, clients, counts, adjustments)
        has_hooks = adjustments.step_hooks or adjustments.on_step is not None
        if has_hooks or batches.steps.sum() < self.min_clients * batches.steps.max(initial=1):
            return self.sequential.train(params, clients, round, optimizer_state, adjustments)
        order = _sort_by_steps(batches)
        sizes = batches.batch_sizes.select_clients(order).tolist()
        stepper = StatefulStepper(self.model, lanes.seed, batches.round, clients[order].tolist(), sizes)
        rows = None
        if self.module_buffers is not None:
            rows = copy_to_tensor(params[..., size:], lanes.device).expand(len(clients), -1)
            rows = rows[as_readonly_tensor(order, lanes.device)]
            # The buffers that training leaves alone are the same for all clients.
            self.module_buffers.load(rows[0])
            stepper.buffers = [self.module_buffers.decode(k, rows[:, part]) for k, part in self._locate_buffers()]
        with random_generators.restoring_generators(lanes.device):
            result = lanes.train_on_batches(
                batches, params[..., :size], clients, round, optimizer_state, adjustments, stepper
            )
        if rows is None or self.module_buffers is None:
            return result
        for (k, part), values in zip(self._locate_buffers(), stepper.buffers, strict=True):
            rows[:, part] = self.module_buffers.encode(k, values)
        return replace(result, buffers=rows.cpu().numpy()[np.argsort(order)])

    def _locate_buffers(self) -> list[tuple[int, slice]]:
        """Return the index of each buffer that training updates, and its place in the flat buffers."""
        buffers = self.lanes.layout.buffers
        ends = [0, *accumulate(map(prod, buffers.shapes))]
        return [(k, slice(ends[k], ends[k + 1])) for k in map(buffers.names.index, self.model.layers.buffers)]


def _sort_by_steps(batches: Batches) -> Ids:
    order = batches.client_order_by_step_count
    return np.arange(len(batches.positions)) if order is None else order
