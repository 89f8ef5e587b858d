"""Train a group of clients (a lane) at once: their parameters are stacked, and each local step updates all of them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import Batches, draw_lane_batches
from fedsim.clients.device_arrays import Array, view_tensor_as_array
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.data_loading import (
    ExampleSource,
    PerClientScratchMatrix,
    as_readonly_tensor,
    copy_to_tensor,
    create_example_source,
)
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import (
    StackedClientParameters,
    flatten_optimizer_state,
    get_gradient_shift,
    unflatten_optimizer_state,
)
from fedsim.clients.kernels.step_hooks.callback import TrainingStepWithHook
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.runner import LaneHooks, open_step_hooks
from fedsim.clients.kernels.step_hooks.stepper import HookedStepper, StepFunction
from fedsim.core import ClientData, Layout, LocalTrainingConfig
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler


class BatchedTrainingStepper(Protocol):
    """Takes one local training step for several clients whose parameters are stacked along a leading axis."""

    @property
    def name(self) -> str:
        """The name of this implementation of local training, as shown in logs and summaries."""

    def step(
        self, stacked: StackedClientParameters, batch: data_loading.LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""


class LaneKernel:
    """Trains a group of clients (a lane) with batched operations. Clients may differ in their number of steps."""

    # Clients are sorted by their number of steps, in descending order. The clients that are still training are then
    # always the first rows, and the rows of finished clients are not touched again. The CPU does not wait for the GPU
    # between steps.

    def __init__(
        self,
        stepper: BatchedTrainingStepper,
        layout: Layout,
        data: ClientData,
        work: LocalTrainingConfig,
        seed: int,
        device: torch.device,
        hook_runner: StepHookRunner | None = None,
    ) -> None:
        self._hook_runner = hook_runner
        self.name = stepper.name
        self.stepper = stepper
        self.layout = layout
        self.source = create_example_source(data, device)
        self.work = work
        self.seed = seed
        self.device = device
        self._weights = [PerClientScratchMatrix(size, device) for size in layout.sizes]
        self.step_settings = OptimizerStepSettings.from_config(work)
        self._optimizer = self.step_settings.optimizer
        self._num_slots = self._optimizer.num_state_vectors
        self._slots = [[PerClientScratchMatrix(size, device) for _ in range(self._num_slots)] for size in layout.sizes]
        self._deltas = PerClientScratchMatrix(layout.size, device)

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train a group of clients together for one round, and return their updates."""
        batches = draw_lane_batches(
            self.work, self.seed, round, clients, self.source.example_counts[clients], adjustments
        )
        return self.train_on_batches(batches, params, clients, round, optimizer_state, adjustments)

    def train_on_batches(
        self,
        batches: Batches,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        stepper: BatchedTrainingStepper | None = None,
    ) -> LaneResult:
        """Train a group of clients together on mini-batches that are already drawn, and return their updates."""
        steps = batches.steps
        order = batches.client_order_by_step_count
        update = self.step_settings.for_round(round, adjustments)
        with open_step_hooks(self._hook_runner, adjustments, params, clients, round) as hooks, torch.inference_mode():
            take_step = self._choose_step(stepper or self.stepper, hooks, adjustments, batches)
            shift = self._split_sorted_rows(get_gradient_shift(adjustments, len(clients), self.layout.size), order)
            stacked = self._load_parameters(params, optimizer_state, len(clients), order, shift)
            if adjustments.mask is not None:
                stacked = replace(stacked, fixed=self._split_sorted_rows(~adjustments.mask, order))
            if adjustments.adaptive_lr is not None:
                stacked = replace(
                    stacked, adaptive_rates=AdaptiveLrScheduler(adjustments.adaptive_lr, adjustments.lr_factor)
                )
            losses = torch.zeros(len(clients), dtype=torch.float64, device=self.device)
            for number, batch in enumerate(
                self._iterate_local_steps(self.source, clients, batches, order, batches.round), 1
            ):
                count = batch.x.shape[0]
                active = (
                    stacked if count == len(clients) else stacked.select_first_clients(count)
                )  # Finished clients are last.
                step_losses = take_step(active, batch, update.for_local_step(number))
                (losses if active is stacked else losses[:count]).add_(step_losses)
            rows = self._deltas.get_rows(len(clients))
            deltas, slots = self._extract_client_updates(stacked, rows)  # (C, d), (C, slots * d), most steps first
        original_order = slice(None) if order is None else np.argsort(order)  # the inverse of a permutation
        return LaneResult(
            clients=clients,
            deltas=deltas[original_order],
            # A client without steps reports 0.
            losses=view_tensor_as_array(losses)[original_order] / np.maximum(steps, 1),
            steps=steps,
            examples=batches.examples,
            optimizer_state=None
            if slots is None
            else flatten_optimizer_state(self._optimizer, slots[original_order], steps, optimizer_state),
            reports=None if hooks is None else hooks.read_reports(),
        )

    def _choose_step(
        self,
        stepper: BatchedTrainingStepper,
        hooks: LaneHooks | None,
        adjustments: TrainingAdjustments,
        batches: Batches,
    ) -> StepFunction:
        """Return the function that takes each local step, with any hooks around it."""
        if hooks is None and adjustments.on_step is None:
            return stepper.step
        order = batches.client_order_by_step_count
        rows = np.arange(len(batches.positions)) if order is None else order

        def add_callback(step: StepFunction) -> StepFunction:
            return step if adjustments.on_step is None else TrainingStepWithHook(step, adjustments.on_step, rows).step

        if hooks is None:
            return add_callback(stepper.step)
        return HookedStepper(hooks, batches, rows, stepper.step, add_callback).step

    def _iterate_local_steps(
        self, source: ExampleSource, clients: Ids, batches: Batches, order: Ids | None, round: int
    ) -> Iterator[data_loading.LocalStepMinibatches]:
        augment = TrainingImageAugmenter(self.work.augment, self.seed, round) if self.work.augment else None
        if order is None:
            return data_loading.iterate_minibatches_per_local_step(source, clients, batches, self.device, augment)
        return data_loading.iterate_minibatches_per_local_step(
            source, clients[order], batches.select_clients(order), self.device, augment
        )

    def _load_parameters(
        self,
        params: Parameters | Tensor,
        optimizer_state: npt.NDArray[np.float32] | None,
        count: int,
        order: Ids | None,
        shift: tuple[Tensor, ...],
    ) -> StackedClientParameters:
        """Copy the clients' starting parameters and optimizer states into reusable tensors, before they train together.

        `order` holds the indices that sort the clients by their number of local steps.
        """
        flat = self._reorder_client_rows(params[None] if params.ndim == 1 else params, order)
        vectors = None
        earlier_steps = None
        if optimizer_state is not None and self._num_slots:
            stored_vectors, steps = unflatten_optimizer_state(optimizer_state, self.layout.size, self._num_slots)
            vectors = self._reorder_client_rows(stored_vectors, order)
            if steps is not None:
                earlier_steps = self._sort_clients_as_readonly_tensor(steps, order)
        starts = []
        weights = []
        slots = []
        # `offsets` has one more entry than `sizes`: the total.
        for k, (first, size) in enumerate(zip(self.layout.offsets, self.layout.sizes, strict=False)):
            columns = slice(first, first + size)
            shape = self.layout.shapes[k]
            starts.append(flat[:, columns].view(-1, *shape))
            weights.append(self._weights[k].get_rows(count).view(-1, *shape).copy_(starts[-1]))
            rows = [buffer.get_rows(count) for buffer in self._slots[k]]
            for slot, row in enumerate(rows):
                # The buffer still holds the values of the previous lane.
                row.zero_() if vectors is None else row.copy_(vectors[:, slot, columns])
            slots.append(tuple(row.view(-1, *shape) for row in rows))
        return StackedClientParameters(tuple(weights), tuple(starts), tuple(slots), earlier_steps, shift)

    def _split_sorted_rows(self, rows: Array | None, order: Ids | None) -> tuple[Tensor, ...]:
        """Sort the clients' flat vectors, and split them into read-only views with the shapes of the parameters."""
        if rows is None:
            return ()
        parts = self._sort_clients_as_readonly_tensor(rows, order).split_with_sizes(self.layout.sizes, dim=1)
        return tuple(part.view(-1, *shape) for part, shape in zip(parts, self.layout.shapes, strict=True))

    def _reorder_client_rows(self, rows: npt.NDArray[np.float32] | Tensor, order: Ids | None) -> Tensor:
        if isinstance(rows, Tensor):
            return rows if order is None else rows[as_readonly_tensor(order, self.device)]
        return copy_to_tensor(rows if order is None or len(rows) == 1 else rows[order], self.device)

    def _sort_clients_as_readonly_tensor(self, rows: Array, order: Ids | None) -> Tensor:
        """Reorder an array with one row per client by the indices `order`, and return it as a read-only tensor.

        Do not use the result in a matrix product: its memory may be unaligned, which would change the rounding.
        """
        return as_readonly_tensor(rows if order is None else rows[order], self.device)

    def _extract_client_updates(
        self, stacked: StackedClientParameters, deltas: Tensor
    ) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.float32] | None]:
        """Return each client's update (trained minus starting parameters) and its optimizer's state vectors, if any."""
        parts = deltas.split_with_sizes(self.layout.sizes, dim=1)
        for part, weight, start in zip(parts, stacked.weights, stacked.starts, strict=True):
            # `start` is (1, ...) if all clients started from the same model.
            torch.sub(weight, start, out=part.view_as(weight))
        if not self._num_slots:
            return view_tensor_as_array(deltas), None
        slot_vectors = torch.cat(
            [slot.unsqueeze(-1).flatten(1) for slots in zip(*stacked.slots, strict=True) for slot in slots], dim=1
        )
        return view_tensor_as_array(deltas), view_tensor_as_array(slot_vectors)
