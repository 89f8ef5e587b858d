"""Local steps of a lane whose clients have step hooks.

Batch hooks run for one client at a time. Hooks on the loss or the gradient run under `torch.func.vmap` for clients with
batches of equal size. A hook that `vmap` cannot run, for example because it branches on a tensor or reads the client's
ID, runs for one client at a time. So does a large model on a CPU.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.batches import Batches
from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.kernel_selection import has_convolutions
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters, find_unused_tensors
from fedsim.clients.kernels.step_hooks.checks import is_finite
from fedsim.clients.kernels.step_hooks.models import FunctionalModel, ModuleModel, StepModel, split_into_named_tensors
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import Reports, Step
from fedsim.core.contracts import Ids

StepFunction = Callable[[StackedClientParameters, LocalStepMinibatches, OptimizerStepSettings], Tensor]
"""Takes one local step for stacked clients, and returns their losses."""
MIN_VMAP_CLIENTS = 4
"""For fewer clients, the overhead of `vmap` is larger than its gain."""
MAX_CPU_VMAP_PARAMETERS = 1 << 15
"""On a CPU, a loop is faster for larger models, because one client's vectors stay in the cache."""


class HookedStepper:
    """Takes the local steps of one lane, in order.

    Parameters
    ----------
    order : each client's row in the lane, in the order in which the kernel has stacked the clients.
    own_step : the kernel's step, which serves as long as hooks only change the values in a batch.
    add_callback : puts `TrainingAdjustments.on_step` around a step.
    """

    def __init__(
        self,
        hooks: LaneHooks,
        batches: Batches,
        order: Ids,
        own_step: StepFunction,
        add_callback: Callable[[StepFunction], StepFunction],
    ) -> None:
        runner = hooks.runner
        self._hooks = hooks
        self._batches = batches
        self._rows = order.tolist()
        self._own_step = add_callback(own_step)
        self._general_step = add_callback(self._step_with_autograd)
        self._number = 0
        self._sizes = batches.batch_sizes.select_clients(order).tolist()
        self._step_counts = batches.steps.tolist()
        self._model = ModuleModel(
            runner.module, runner.recorder, is_custom=runner.is_custom, may_move_weights=runner.can_vmap
        )
        # On a CPU, vmap turns convolutions into grouped ones, which are slower than a loop.
        is_small = runner.layout.size <= MAX_CPU_VMAP_PARAMETERS and not has_convolutions(runner.module)
        self._may_vmap = runner.device.type != "cpu" or is_small
        self._steps: list[Step] = []

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Take the next step, and return each client's loss."""
        try:
            return self._step(stacked, batch, update)
        finally:
            self._model.unload()

    def _step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        number = self._number = self._number + 1
        sizes = [row[number - 1] for row in self._sizes[: len(batch.x)]]
        with torch.inference_mode(mode=False):
            self._steps = [
                self._hooks.begin_step(
                    row,
                    number,
                    update.rate,
                    (batch.x[k, :size].clone(), batch.y[k, :size].clone()),
                    self._batches.positions[row, number - 1],
                    self._make_loader(stacked, k),
                    is_last=number == self._step_counts[row],
                )
                for k, (row, size) in enumerate(zip(self._rows, sizes, strict=False))
            ]
        if self._hooks.changes_gradients or sizes != [len(step.x) for step in self._steps]:
            return self._general_step(stacked, batch, update)
        for k, step in enumerate(self._steps):
            batch.x[k, : sizes[k]] = step.x
            batch.y[k, : sizes[k]] = step.y
        return self._own_step(stacked, batch, update)

    def _step_with_autograd(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        layout = self._hooks.runner.layout
        count = len(self._steps)
        if (
            not self._may_vmap
            and update.is_heavy_ball
            and ((update.is_plain_sgd and not stacked.shift) or not self._hooks.runner.unused)
        ):
            return self._step_in_turn(stacked, update)
        by_size = defaultdict(list)
        for k, step in enumerate(self._steps):
            by_size[0 if self._hooks.replaces_gradient else len(step.x)].append(k)
        with torch.inference_mode(mode=False):
            params = torch.cat([weight.reshape(count, -1) for weight in stacked.weights], dim=1)
            parts = [self._differentiate(stacked, params, group) for group in by_size.values()]
        losses, gradients = parts[0]
        if len(parts) > 1:
            order = np.argsort([k for group in by_size.values() for k in group]).tolist()
            losses, gradients = (torch.cat(tensors)[order] for tensors in zip(*parts, strict=True))
        tensors = list(split_into_named_tensors(layout, gradients).values())
        stacked.apply_gradients(update, tensors, find_unused_tensors(tensors, self._hooks.runner.unused))
        return losses

    def _step_in_turn(self, stacked: StackedClientParameters, update: OptimizerStepSettings) -> Tensor:
        """Update each client while its gradient is in the cache. SGD rounds the same way for one client as for all."""
        losses = []
        for k, step in enumerate(self._steps):
            with torch.inference_mode(mode=False):
                loss, gradients = self._hooks.compute_gradient_tensors(
                    step.copy_with(get_model=self._make_loader(stacked, k))
                )
            stacked.select_client(k).apply_gradients(update, gradients)
            losses.append(loss)
        return torch.stack(losses)

    def _differentiate(
        self, stacked: StackedClientParameters, params: Tensor, group: list[int]
    ) -> tuple[Tensor, Tensor]:
        if (result := self._differentiate_together(params, group)) is not None:
            return result
        steps = (self._steps[k].copy_with(get_model=self._make_loader(stacked, k)) for k in group)
        losses, gradients = zip(*map(self._hooks.compute_gradient, steps), strict=True)
        return torch.stack(losses), torch.stack(gradients)

    def _make_loader(self, stacked: StackedClientParameters, k: int) -> Callable[[], StepModel]:
        is_loaded = False

        def load() -> StepModel:
            nonlocal is_loaded
            if not is_loaded:
                self._model.load([rows[k] for rows in stacked.weights])
                is_loaded = True
            return self._model

        return load

    def _differentiate_together(self, params: Tensor, group: list[int]) -> tuple[Tensor, Tensor] | None:
        hooks = self._hooks
        steps = [self._steps[k] for k in group]
        if not self._may_vmap or hooks.replaces_gradient or len(group) < MIN_VMAP_CLIENTS or not len(steps[0].x):
            return None
        runner = hooks.runner
        is_last = steps[0].is_last if len({step.is_last for step in steps}) == 1 else None

        def differentiate(row: Tensor, params: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor, Reports]:
            model = FunctionalModel(runner.module, runner.recorder, runner.layout, params, is_vmapped=True)
            step = Step(hooks, row, steps[0].number, steps[0].lr, x, y, None, lambda: model, is_vmapped=True)
            step.known_is_last = is_last
            return *step.compute_gradient(hooks.gradient_hooks), step.reports

        rows = [self._rows[k] for k in group]
        result = hooks.try_vmap(
            "clients",
            differentiate,
            torch.tensor(rows, device=runner.device),
            params if len(group) == len(params) else params[group],
            torch.stack([step.x for step in steps]),
            torch.stack([step.y for step in steps]),
        )
        if result is None:
            return None
        losses, gradients, reports = result
        if not all(map(is_finite, (losses, gradients, *reports.values()))):
            return None
        hooks.record_step(rows, steps[0].number, reports)
        # A hook may return one tensor for all clients, or one that it needs again.
        return losses, gradients.clone(memory_format=torch.contiguous_format) if hooks.gradient_hooks else gradients
