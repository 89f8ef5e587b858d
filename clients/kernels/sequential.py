"""The simplest implementation of local training: one client at a time, with an `nn.Module` and autograd."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import Batches, draw_lane_batches
from fedsim.clients.device_arrays import TrainingDevice, view_tensor_as_array
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.base import MAX_EXAMPLES_PER_PASS, LaneResult
from fedsim.clients.kernels.client_group import ClientGroup, ClientVectors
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
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import ModuleBuffers, evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.id_embeddings import IdNetwork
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
        group = self._open_group(params, clients, round, optimizer_state, adjustments)
        with (
            random_generators.restoring_generators(self._device) if self._is_custom else nullcontext(),
            open_step_hooks(self._hook_runner, adjustments, params, clients, round) as hooks,
        ):
            self._train_group(group, hooks)
        steps = group.batches.steps
        return LaneResult(
            clients=clients,
            deltas=view_tensor_as_array(group.deltas),
            losses=view_tensor_as_array(group.losses) / np.maximum(steps, 1),  # A client without steps reports 0.
            steps=steps,
            examples=group.batches.examples,
            optimizer_state=flatten_optimizer_state(
                self._optimizer, view_tensor_as_array(group.states), steps, optimizer_state
            ),
            buffers=None if group.buffers is None else view_tensor_as_array(group.buffers),
            reports=None if hooks is None else hooks.read_reports(),
        )

    def _open_group(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None,
        adjustments: TrainingAdjustments,
    ) -> ClientGroup:
        count = len(clients)
        counts = self._source.example_counts[clients]
        batches = draw_lane_batches(self._work, self._seed, round, clients, counts, adjustments)
        states = self._slots.get_rows(count)
        buffers = None
        if self._module_buffers is not None:
            buffers = torch.empty((count, self._module_buffers.size), device=self._device)
        examples = None
        if self._device.type == "cuda":
            params = TrainingDevice(self._device).move_array(params)
            examples = data_loading.load_small_group(self._source, clients, batches, self._create_augmenter(batches))
        return ClientGroup(
            clients=clients,
            batches=batches,
            update=self._update.for_round(round, adjustments),
            adjustments=adjustments,
            params=params,
            shifts=get_gradient_shift(adjustments, count, self._layout.size),
            earlier_steps=self._load_optimizer_state(states, optimizer_state),
            examples=examples,
            states=states,
            deltas=self._deltas.get_rows(count),
            losses=torch.zeros(count, dtype=torch.float64, device=self._device),
            buffers=buffers,
        )

    def _train_group(self, group: ClientGroup, hooks: LaneHooks | None) -> None:
        for row in range(len(group.clients)):
            self._train_row(group, row, hooks)

    def _train_row(self, group: ClientGroup, row: int, hooks: LaneHooks | None) -> None:
        """Load one client, train it, and write its results into the group."""
        size = self._layout.size
        vectors = group.read_vectors(row)
        stacked = self._stack(vectors)
        if (adaptive_lr := group.adjustments.adaptive_lr) is not None:
            stacked = replace(stacked, adaptive_rates=AdaptiveLrScheduler(adaptive_lr, group.adjustments.lr_factor))
        if self._module_buffers is not None:
            self._module_buffers.load(vectors.start[size:])
        if self._weights_may_move:
            # The previous client must not decide where a parameter is stored, or with which strides.
            for weight, memory in zip(self._weights, self._weight_storage, strict=True):
                weight.data = memory
        with torch.no_grad():
            torch_private.foreach_copy_(self._views, stacked.starts)
        with self._dropout():
            group.losses[row] = self._train_client(stacked, group, row, hooks)
        with torch.no_grad():
            if self._device.type == "cuda":
                torch.sub(torch_private.flatten_tensors(self._weights), vectors.start[:size], out=group.deltas[row])
            else:
                deltas = self._split_as_one_client(group.deltas[row])
                for weight, start, delta in zip(self._weights, stacked.starts, deltas, strict=True):
                    torch.sub(weight, start, out=delta)
        if group.buffers is not None and self._module_buffers is not None:
            group.buffers[row] = self._module_buffers.read()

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

    def _stack(self, vectors: ClientVectors) -> StackedClientParameters:
        """Return the module's weights and a client's inputs as tensors with a leading client axis of length 1."""
        size = self._layout.size
        states = [self._split_as_one_client(row) for row in vectors.state.view(-1, size)] if len(vectors.state) else []
        return StackedClientParameters(
            self._views,
            self._split_as_one_client(vectors.start[:size]),
            tuple(zip(*states, strict=True)) if states else ((),) * len(self._views),
            vectors.earlier_steps,
            shift=() if vectors.shift is None else self._split_as_one_client(vectors.shift),
            fixed=() if vectors.fixed is None else self._split_as_one_client(vectors.fixed),
        )

    def _create_augmenter(self, batches: Batches) -> TrainingImageAugmenter | None:
        return TrainingImageAugmenter(self._work.augment, self._seed, batches.round) if self._work.augment else None

    def _iterate_batches(self, group: ClientGroup, row: int) -> Iterator[tuple[Tensor, Tensor]]:
        batches = group.batches
        if group.examples is None:
            client = group.clients[row : row + 1]
            yield from data_loading.iterate_client_batches(
                self._source, client, batches, row, self._create_augmenter(batches)
            )
            return
        width = batches.positions.shape[2]
        steps = (torch.split(tensor[row], width) for tensor in group.examples)
        for size, x, y in zip(batches.batch_sizes.get_client_batch_sizes(row), *steps, strict=False):
            yield self._copy_batch(x, y) if size == width else self._copy_batch(x[:size], y[:size])

    def _copy_batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        # Rounding depends on the alignment.
        return x.clone(), y.clone()

    def _train_client(
        self, stacked: StackedClientParameters, group: ClientGroup, row: int, hooks: LaneHooks | None
    ) -> Tensor:
        """Run all local steps of one client, whose weights are already loaded, and return the sum of the losses."""
        total = torch.zeros((), dtype=torch.float64, device=self._device)
        batches = group.batches
        on_step = group.adjustments.on_step
        model = None if hooks is None else self._lend_model(hooks)
        for number, (x, y) in enumerate(self._iterate_batches(group, row), 1):
            key = derive_step_seed(self._seed, batches.round, int(group.clients[row]), number) if self._is_custom else 0
            settings = group.update.for_local_step(number)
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
            if self._device.type == "cuda":
                gradients = list(map(_lay_out_like, gradients, stacked.weights))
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
        return self._compute_batch_gradients(x, y)

    def _compute_batch_gradients(self, x: Tensor, y: Tensor) -> LossAndGradients:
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
            raw_gradients = torch_private.compute_gradients(loss, self._weights)
        if not self._is_custom:
            pairs = zip(self._weights, raw_gradients, strict=True)
            raw_gradients = [torch.zeros_like(weight) if gradient is None else gradient for weight, gradient in pairs]
        return loss.detach().float(), raw_gradients

    def _split_as_one_client(self, flat: Tensor) -> tuple[Tensor, ...]:
        """Split a flat vector into views with the shapes of the parameters, behind a client axis of length 1."""
        parts = flat.split_with_sizes(self._layout.sizes)
        return tuple(part.view(1, *shape) for part, shape in zip(parts, self._layout.shapes, strict=True))


def _lay_out_like(gradient: Tensor, weight: Tensor) -> Tensor:
    """A GPU updates all tensors in one call only if each has the strides of its weight."""
    if gradient.is_sparse or gradient.stride() == weight.stride():
        return gradient
    return torch.empty_like(weight).copy_(gradient)
