"""The simplest implementation of local training: one client at a time, with an `nn.Module` and autograd."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import Batches, draw_lane_batches
from fedsim.clients.device_arrays import view_tensor_as_array
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.base import MAX_EXAMPLES_PER_PASS, LaneResult
from fedsim.clients.kernels.data_loading import (
    PerClientScratchMatrix,
    as_readonly_tensor,
    copy_to_tensor,
    create_example_source,
)
from fedsim.clients.kernels.fast_dropout import FastDropout
from fedsim.clients.kernels.gradient_accumulation import accumulate_gradients, compute_model_output
from fedsim.clients.kernels.heavy_ball import can_take_heavy_ball_step, take_heavy_ball_step
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import (
    StackedClientParameters,
    find_unused_tensors,
    flatten_optimizer_state,
    get_gradient_shift,
    make_gradients_writable,
    unflatten_optimizer_state,
)
from fedsim.clients.kernels.step_hooks.callback import call_step_hook
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.models import ModuleModel
from fedsim.clients.kernels.step_hooks.runner import LaneHooks, open_step_hooks
from fedsim.clients.kernels.step_hooks.step import Step
from fedsim.clients.kernels.text.parts import TextParts
from fedsim.core import ClientData, Layout, LocalTrainingConfig, rng
from fedsim.core.client_hooks import NO_ADJUSTMENTS, StepHook, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers, evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.id_embeddings import IdNetwork
from fedsim.models.modules.torch_private import compute_gradients
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler
from fedsim.task import Loss

LossAndGradients = tuple[Tensor, Sequence[Tensor | None]]
Differentiate = Callable[[], LossAndGradients]


def derive_step_seed(seed: int, round: int, client: int, step: int) -> int:
    """Return the seed for the random draws that a custom module makes in one local step."""
    return rng.derive_rng_key(seed, "draws", round, client, step)


class SequentialKernel:
    """Trains clients one at a time with autograd. It supports any model and any device.

    Parameters
    ----------
    module_buffers : reads and writes the module's buffers.
    is_custom : whether the module or the loss is user code. Its random draws are then seeded for each local step.
    running_stats_layers : the normalization layers to put into eval mode for a batch of one example.
    uses_backward : compute gradients with `loss.backward()` instead of `torch.autograd.grad`. Reentrant checkpointing
        and hooks that edit `.grad` need this.
    hook_runner : runs `TrainingAdjustments.step_hooks`.
    text : runs a text model's batches in parts. Hooks that change the loss or the gradient still get whole batches.
    has_fast_dropout : draw large masks with the fast generator, also in hooks.
    """

    name = "sequential"

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        layout: Layout,
        data: ClientData,
        work: LocalTrainingConfig,
        seed: int,
        device: torch.device,
        module_buffers: ModuleBuffers | None = None,
        *,
        is_custom: bool = False,
        running_stats_layers: tuple[nn.Module, ...] = (),
        uses_backward: bool = False,
        hook_runner: StepHookRunner | None = None,
        text: TextParts | None = None,
        has_fast_dropout: bool = False,
    ) -> None:
        self._dropout: Callable[[], AbstractContextManager[object]] = FastDropout if has_fast_dropout else nullcontext
        self._text = text
        self._hook_runner = hook_runner
        self._module = module.to(device)
        self._weights = list_trainable_parameters(self._module)
        self._weight_storage = [weight.detach() for weight in self._weights]
        self._views = self._get_parameter_views()
        # A forward pass may give a parameter new memory: `weight.data = ...`, or an RNN's `flatten_parameters()`.
        self._weights_may_move = is_custom or any(isinstance(layer, nn.RNNBase) for layer in module.modules())
        self._module_buffers = module_buffers
        self._is_custom = is_custom
        self._running_stats_layers = running_stats_layers
        self._uses_backward = uses_backward
        self._loss = loss
        self._layout = layout
        self._source = create_example_source(data, device)
        self._work = work
        self._seed = seed
        self._device = device
        self._deltas = PerClientScratchMatrix(layout.size, device)
        self._update = OptimizerStepSettings.from_config(work)
        self._optimizer = self._update.optimizer
        self._slots = PerClientScratchMatrix(layout.size * self._optimizer.num_state_vectors, device)

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train the clients one after the other for one round, and return their updates."""
        batches = draw_lane_batches(
            self._work, self._seed, round, clients, self._source.example_counts[clients], adjustments
        )
        steps = batches.steps
        update = self._update.for_round(round, adjustments)
        size = self._layout.size
        deltas = self._deltas.get_rows(len(clients))
        slots = self._slots.get_rows(len(clients))
        earlier_steps = self._load_optimizer_state(slots, optimizer_state)
        losses = torch.zeros(len(clients), dtype=torch.float64, device=self._device)
        # No matrix product reads the starting weights, so they need no aligned copy.
        starts = (
            []
            if params.ndim > 1
            else self._split_into_parameter_tensors(as_readonly_tensor(params[:size], self._device))
        )
        buffers = (
            None
            if self._module_buffers is None
            else torch.empty((len(clients), self._module_buffers.size), device=self._device)
        )
        shifts = get_gradient_shift(adjustments, len(clients), size)
        with (
            random_generators.restoring_generators(self._device) if self._is_custom else nullcontext(),
            open_step_hooks(self._hook_runner, adjustments, params, clients, round) as hooks,
        ):
            for row in range(len(clients)):
                if params.ndim > 1:
                    starts = self._split_into_parameter_tensors(copy_to_tensor(params[row, :size], self._device))
                if self._module_buffers is not None:
                    self._module_buffers.load(
                        copy_to_tensor((params if params.ndim == 1 else params[row])[size:], self._device)
                    )
                stacked = self._load_client_weights(
                    starts, slots[row], None if earlier_steps is None else earlier_steps[row : row + 1]
                )
                if shifts is not None:
                    stacked = replace(
                        stacked, shift=self._split_as_one_client(copy_to_tensor(shifts[row], self._device))
                    )
                if adjustments.mask is not None:
                    fixed = as_readonly_tensor(~adjustments.mask[row], self._device)
                    stacked = replace(stacked, fixed=self._split_as_one_client(fixed))
                if adjustments.adaptive_lr is not None:
                    stacked = replace(
                        stacked, adaptive_rates=AdaptiveLrScheduler(adjustments.adaptive_lr, adjustments.lr_factor)
                    )
                with self._dropout():
                    losses[row] = self._train_client(stacked, clients, batches, row, update, adjustments.on_step, hooks)
                with torch.no_grad():
                    for weight, start, delta in zip(
                        self._weights, starts, self._split_into_parameter_tensors(deltas[row]), strict=True
                    ):
                        torch.sub(weight, start, out=delta)
                if buffers is not None and self._module_buffers is not None:
                    buffers[row] = self._module_buffers.read()
        return LaneResult(
            clients=clients,
            deltas=view_tensor_as_array(deltas),
            losses=losses.cpu().numpy() / np.maximum(steps, 1),  # A client without steps reports 0.
            steps=steps,
            examples=batches.examples,
            optimizer_state=flatten_optimizer_state(
                self._optimizer, view_tensor_as_array(slots), steps, optimizer_state
            ),
            buffers=None if buffers is None else buffers.cpu().numpy(),
            reports=None if hooks is None else hooks.read_reports(),
        )

    def _load_optimizer_state(self, slots: Tensor, optimizer_state: npt.NDArray[np.float32] | None) -> Tensor | None:
        """Copy the clients' stored optimizer states, such as momentum, into the output tensor `slots`.

        If no states are stored, fill the tensor with zeros. Return how many optimizer steps each client took in earlier
        rounds, or None if these counts are not stored.
        """
        if optimizer_state is None or not self._optimizer.num_state_vectors:
            slots.zero_()
            return None
        vectors, earlier_steps = unflatten_optimizer_state(
            optimizer_state, self._layout.size, self._optimizer.num_state_vectors
        )
        slots.copy_(copy_to_tensor(vectors.reshape(len(vectors), -1), self._device))
        return None if earlier_steps is None else as_readonly_tensor(earlier_steps, self._device)

    def _get_parameter_views(self) -> tuple[Tensor, ...]:
        """Return a view of each of the module's parameters, with a leading client axis of length 1."""
        return tuple(weight.detach().unsqueeze(0) for weight in self._weights)

    def _load_client_weights(
        self, starts: list[Tensor], slots: Tensor, earlier_steps: Tensor | None
    ) -> StackedClientParameters:
        """Load a client's starting weights into the module, and return them with a leading client axis of length 1."""
        with torch.no_grad():
            for weight, memory, start in zip(self._weights, self._weight_storage, starts, strict=True):
                # The previous client must not decide where a parameter is stored, or with which strides.
                if self._weights_may_move:
                    weight.data = memory
                weight.copy_(start)
        vectors = (
            [self._split_into_parameter_tensors(row) for row in slots.view(-1, self._layout.size)] if len(slots) else []
        )
        return StackedClientParameters(
            self._views,
            tuple(start.unsqueeze(0) for start in starts),
            tuple(tuple(vector[k].unsqueeze(0) for vector in vectors) for k in range(len(starts))),
            earlier_steps,
        )

    def _train_client(
        self,
        stacked: StackedClientParameters,
        clients: Ids,
        batches: Batches,
        row: int,
        update: OptimizerStepSettings,
        on_step: StepHook | None,
        hooks: LaneHooks | None,
    ) -> Tensor:
        """Run all local steps of one client, whose weights are already loaded, and return the sum of the losses."""
        total = torch.zeros((), dtype=torch.float64, device=self._device)
        round = batches.round
        augment = TrainingImageAugmenter(self._work.augment, self._seed, round) if self._work.augment else None
        examples = data_loading.iterate_client_batches(self._source, clients[row : row + 1], batches, row, augment)
        model = None if hooks is None else self._lend_model(hooks)
        for number, (x, y) in enumerate(examples, 1):
            key = derive_step_seed(self._seed, round, int(clients[row]), number) if self._is_custom else 0
            settings = update.for_local_step(number)
            differentiate: Differentiate | None = None
            if hooks is not None and model is not None:
                model.key = key
                positions = batches.positions[row, number - 1]
                is_last = number == int(batches.steps[row])
                step = hooks.begin_step(row, number, settings.rate, (x, y), positions, lambda: model, is_last=is_last)
                x = step.x
                y = step.y
                if hooks.changes_gradients or not len(x):
                    differentiate = partial(self._compute_hooked_gradients, hooks, step, model)
            loss = None
            if on_step is not None:
                if self._weights_may_move:
                    stacked = replace(stacked, weights=self._get_parameter_views())
                own = partial(self._compute_gradients_on_copy, x, y, key)
                loss = self._call_step_hook(on_step, row, stacked, settings, differentiate or own)
            if loss is None and differentiate is not None:
                stacked, loss = self._apply_gradients(stacked, settings, *differentiate())
            elif loss is None:
                stacked, loss = self._take_optimizer_step(stacked, settings, x, y, key)
            total += loss
        return total

    def _lend_model(self, hooks: LaneHooks) -> ModuleModel:
        options = self._work.precision, self._is_custom, self._running_stats_layers, self._uses_backward
        model = ModuleModel(self._module, hooks.runner.recorder, *options, may_move_weights=hooks.runner.can_vmap)
        model.remember_buffers()
        return model

    def _compute_hooked_gradients(self, hooks: LaneHooks, step: Step, model: ModuleModel) -> LossAndGradients:
        loss, gradients = hooks.compute_gradient_tensors(step)
        unused = find_unused_tensors(gradients, model.unused)
        return loss.float(), [None if k in unused else gradient for k, gradient in enumerate(gradients)]

    def _compute_gradients_on_copy(self, x: Tensor, y: Tensor, key: int) -> LossAndGradients:
        # A custom module may modify its input.
        return self._compute_gradients_with_seeded_rng(x.clone(), y, key)

    def _take_optimizer_step(
        self, stacked: StackedClientParameters, update: OptimizerStepSettings, x: Tensor, y: Tensor, key: int
    ) -> tuple[StackedClientParameters, Tensor]:
        """Take one optimizer step on a batch. Return the client's updated parameters and the batch's mean loss."""
        is_plain = update.is_plain_sgd and not (stacked.shift or self._is_custom or self._work.memory_saving_option)
        if isinstance(self._module, IdNetwork) and is_plain and x.is_cpu and len(x) <= MAX_EXAMPLES_PER_PASS:
            return stacked, self._module.take_sgd_step(x, y, self._loss.compute_batch_mean, update.rate)
        return self._apply_gradients(stacked, update, *self._compute_gradients_with_seeded_rng(x, y, key))

    def _apply_gradients(
        self,
        stacked: StackedClientParameters,
        update: OptimizerStepSettings,
        loss: Tensor,
        raw_gradients: Sequence[Tensor | None],
    ) -> tuple[StackedClientParameters, Tensor]:
        present = [gradient for gradient in raw_gradients if gradient is not None]
        if len(present) == len(raw_gradients) and can_take_heavy_ball_step(update, self._weights, present):
            with torch.no_grad():
                take_heavy_ball_step(update, self._weights, present, *stacked.first_client_state)
            return stacked, loss
        if self._weights_may_move:
            stacked = replace(stacked, weights=self._get_parameter_views())
        with torch.no_grad():
            unused = {k for k, gradient in enumerate(raw_gradients) if gradient is None}
            gradients = [
                torch.zeros_like(weight) if gradient is None else gradient.unsqueeze(0)
                for weight, gradient in zip(stacked.weights, raw_gradients, strict=True)
            ]
            stacked.apply_gradients(
                update, make_gradients_writable(gradients) if self._is_custom else gradients, unused
            )
        return stacked, loss

    def _call_step_hook(
        self,
        hook: StepHook,
        row: int,
        stacked: StackedClientParameters,
        update: OptimizerStepSettings,
        compute: Differentiate,
    ) -> Tensor | None:
        """Take the step with the gradients of `on_step` and return the loss, or return None if it gives none."""

        def differentiate(points: tuple[Tensor, ...]) -> tuple[Tensor, list[Tensor]]:
            for weight, point in zip(self._weights, points, strict=True):
                weight.data = point[0]
            try:
                loss, raw_gradients = compute()
            finally:
                for weight, view in zip(self._weights, stacked.weights, strict=True):
                    weight.data = view[0]
            gradients = zip(points, raw_gradients, strict=True)
            return loss[None], [
                torch.zeros_like(at) if gradient is None else gradient.to_dense()[None] for at, gradient in gradients
            ]

        buffers = None if self._module_buffers is None else self._module_buffers.read()
        loss = call_step_hook(hook, np.array([row]), stacked, update, differentiate)
        if loss is None and self._module_buffers is not None and buffers is not None:
            self._module_buffers.load(buffers)
        return None if loss is None else loss[0]

    def _compute_gradients_with_seeded_rng(
        self, x: Tensor, y: Tensor, key: int
    ) -> tuple[Tensor, Sequence[Tensor | None]]:
        """Return a batch's loss and gradients.

        `key` seeds the random draws of a custom model, such as dropout masks.
        """
        if self._is_custom:
            random_generators.seed_global_generators(key, self._device)
        count = x.shape[0]
        size = self._work.batch_size if self._work.accumulate > 1 else count
        # The batches of a custom module are not split further, because its examples may interact.
        if not self._is_custom and not self._loss.couples_examples:
            size = min(size, MAX_EXAMPLES_PER_PASS)
        return (
            self._compute_gradients(x, y)
            if count <= size
            else accumulate_gradients(self._compute_gradients, self._loss, x, y, size)
        )

    def _compute_gradients(
        self, x: Tensor, y: Tensor, share: Tensor | None = None
    ) -> tuple[Tensor, Sequence[Tensor | None]]:
        """Return the model's mean loss on a batch and its gradients, both multiplied by `share`.

        `share` is the batch's weight in gradient accumulation. The gradient is None for a parameter that a custom model
        does not use.
        """
        if self._text is not None:
            return self._text.compute_gradients(self._weights, self._work.precision, x, y, share)
        with evaluation_mode(self._running_stats_layers) if x.shape[0] == 1 else nullcontext():
            loss = self._loss.compute_batch_mean(compute_model_output(self._module, x, self._work.precision), y)
            loss = loss if share is None else loss * share
            if self._uses_backward:
                self._module.zero_grad()
                loss.backward()  # type: ignore[no-untyped-call]
                return loss.detach().float(), [weight.grad for weight in self._weights]
            raw_gradients = compute_gradients(loss, self._weights)
        if not self._is_custom:
            pairs = zip(self._weights, raw_gradients, strict=True)
            raw_gradients = [torch.zeros_like(weight) if gradient is None else gradient for weight, gradient in pairs]
        return loss.detach().float(), raw_gradients

    def _split_as_one_client(self, flat: Tensor) -> tuple[Tensor, ...]:
        return tuple(part.unsqueeze(0) for part in self._split_into_parameter_tensors(flat))

    def _split_into_parameter_tensors(self, flat: Tensor) -> list[Tensor]:
        """Split a flat vector into views with the shapes of the model's parameter tensors."""
        parts = torch.split(flat, list(self._layout.sizes))
        return [part.view(shape) for part, shape in zip(parts, self._layout.shapes, strict=True)]
