"""One client's local steps, at the first of the native library's three levels that its method allows.

1. SGD on the cross-entropy, clipped or not, runs in the library, from the dataset to the trained weights.
2. Other optimizers get each gradient from the library.
3. Other losses and step hooks run in PyTorch, between the library's forward and backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import Batches
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.native.adam import AdamStep, can_take_adam_step
from fedsim.clients.kernels.native.arrays import Floats, as_floats
from fedsim.clients.kernels.native.clipping import can_clip
from fedsim.clients.kernels.native.direct_model import DirectModel
from fedsim.clients.kernels.native.examples import Batch, Dataset, Examples
from fedsim.clients.kernels.native.model import HookedNetworks
from fedsim.clients.kernels.native.network import BatchLoss, Network, Sgd
from fedsim.clients.kernels.native.plan import NativePlan
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.sequential import derive_step_seed
from fedsim.clients.kernels.stacked_parameters import (
    StackedClientParameters,
    find_unused_tensors,
    get_gradient_shift,
)
from fedsim.clients.kernels.step_hooks.callback import call_step_hook
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import Step
from fedsim.clients.lasting_rows import is_long
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids
from fedsim.models.modules import random_generators
from fedsim.models.modules.random_generators import CPU
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler

Differentiate = Callable[[Floats], tuple[float, Floats]]
"""Returns a step's loss and gradient at some weights."""


class Workspace:
    """The network and the vectors that all clients of a kernel use in turn."""

    def __init__(self, plan: NativePlan, runner: StepHookRunner) -> None:
        self.plan = plan
        self.runner = runner
        self.network = Network(plan.program)
        self.dataset = Dataset.open(runner.data, runner.work.augment)
        self.settings = OptimizerStepSettings.from_config(runner.work)
        self.weights = plan.program.allocate_vector()
        self.is_random = bool(plan.program.dropouts) or (runner.loss.is_custom and not plan.has_cross_entropy)
        self.can_clip = can_clip(self.settings, len(self.weights))
        self.can_take_adam_step = can_take_adam_step(self.settings, len(self.weights))

    def takes_steps_itself(self, adjustments: TrainingAdjustments) -> bool:
        """Whether the library's own optimizer can take the steps."""
        if adjustments.mask is not None or adjustments.adaptive_lr is not None or adjustments.on_step is not None:
            return False
        if self.settings.is_heavy_ball:
            return True
        # The library takes the norm of one flat vector, and hooks may leave tensors without a gradient.
        has_private = adjustments.private and (adjustments.proximal_mu or self.settings.work.proximal_mu)
        return self.can_clip and not (adjustments.step_hooks or adjustments.frozen or has_private)

    @cached_property
    def hooked_networks(self) -> HookedNetworks:
        return HookedNetworks(self.plan, self.runner)

    def copy(self) -> Workspace:
        """Return a workspace for a client with hooks that trains at the same time."""
        other = copy(self)
        other.network = Network(self.plan.program)
        other.weights = self.plan.program.allocate_vector()
        other.hooked_networks = self.hooked_networks.copy()
        return other


@dataclass
class Lane:
    """What the clients of one call share."""

    clients: Ids
    batches: Batches
    settings: OptimizerStepSettings
    adjustments: TrainingAdjustments
    slots: Floats
    earlier_steps: Tensor | None
    hooks: LaneHooks | None = None


class Client:
    """One client's training in one round. It changes the workspace's weights, and `statistics`."""

    def __init__(self, space: Workspace, lane: Lane, row: int, start: Floats, statistics: Floats) -> None:
        self.start = start
        self.statistics = statistics
        self._space = space
        self._network = space.network
        self._lane = lane
        self._row = row
        self._ids = lane.clients[row : row + 1]
        self._sizes = lane.batches.batch_sizes.get_client_batch_sizes(row)
        self._stride = lane.batches.positions.shape[2]
        adjustments = lane.adjustments
        runner = space.runner
        self._derive_key = partial(derive_step_seed, runner.seed, lane.batches.round, int(lane.clients[row]))
        self._is_fused = space.takes_steps_itself(adjustments)
        self._augment = (
            TrainingImageAugmenter(runner.work.augment, runner.seed, lane.batches.round)
            if runner.work.augment
            else None
        )

    def train(self, delta: Floats) -> float:
        """Take all local steps, write the update to `delta`, and return the sum of the steps' losses."""
        settings = self._lane.settings
        weights = self._space.weights
        if is_long(len(delta)) and self._stays_in_library and not settings.frozen and settings.work.clip_norm is None:
            # The first step copies and the last one subtracts, which saves two passes over memory.
            self._load(delta)
            loss = self._train_in_library(self.start)
            self._network.load(weights, self.statistics)
            return loss
        np.copyto(weights, self.start)
        self._load(weights)
        loss = self._train_in_library() if self._stays_in_library else self._train_step_by_step()
        self.write_update(delta)
        return loss

    def begin_steps(self, hooks: LaneHooks) -> Iterator[Step]:
        """Load the client, and return its steps. The caller computes each one's gradient, and calls `finish_step`."""
        assert hooks.changes_gradients
        np.copyto(self._space.weights, self.start)
        self._load(self._space.weights)
        return cast("Iterator[Step]", self._begin_hooked_steps(hooks)) if self._sizes else iter(())

    def finish_step(self, number: int, gradient: Floats) -> None:
        if len(gradient):
            settings = self._lane.settings.for_local_step(number)
            self._apply_gradient(settings, gradient, self._is_fused, self.model.unused)

    def list_changing_vectors(self) -> list[Floats]:
        """Return what computing a gradient changes if the library takes the step at once."""
        return [self._space.weights, self._lane.slots[self._row]] if self.model.descends else []

    def write_update(self, delta: Floats) -> None:
        with np.errstate(all="ignore"):
            np.subtract(self._space.weights, self.start, out=delta)

    def _load(self, weights: Floats) -> None:
        self._network.load(weights, self.statistics)
        if self._is_fused:
            self._network.restrict(self._lane.settings.frozen, self._lane.settings.private)
            self._network.use_optimizer(self._describe_sgd())
        else:
            self._network.restrict()

    @property
    def _stays_in_library(self) -> bool:
        if not self._is_fused or self._lane.hooks is not None or self._space.dataset is None or self._space.is_random:
            return False
        return 0 < max(self._sizes, default=0) <= self._network.pass_limit and self._find_loss(self._examples) is None

    def _train_in_library(self, start: Floats | None = None) -> float:
        rates = [self._lane.settings.for_local_step(k + 1).rate for k in range(len(self._sizes))]
        return self._network.train(self._examples, self._stride, self._sizes, rates, start)

    def _train_step_by_step(self) -> float:
        space = self._space
        lane = self._lane
        is_fused = self._is_fused
        if not self._sizes:
            return 0.0
        if lane.hooks is not None:
            return self._take_steps(self._begin_hooked_steps(lane.hooks), is_fused)
        if space.dataset is None:
            return self._take_steps((Batch.from_tensors(x, y) for x, y in self._load_batches()), is_fused)
        batches = (Batch(self._examples, k * self._stride, size) for k, size in enumerate(self._sizes))
        return self._take_steps(batches, is_fused)

    def _begin_hooked_steps(self, hooks: LaneHooks) -> Iterator[Batch | Step]:
        settings = self._lane.settings
        # Any hook but one on the loss may ask for a gradient.
        if self._is_fused and not (hooks.gradient_hooks or hooks.batch_hooks):
            self.model.take_steps_itself(self._describe_sgd(), settings.frozen, settings.private)
        return self._run_batch_hooks(hooks)

    def _describe_sgd(self) -> Sgd:
        lane = self._lane
        shifts = self._lane.adjustments.shift
        shift = None if shifts is None else as_floats(shifts[self._row])
        return Sgd.from_settings(lane.settings, lane.slots[self._row], shift, self.start)

    @cached_property
    def _examples(self) -> Examples:
        dataset = self._space.dataset
        assert dataset is not None
        positions = self._lane.batches.positions[self._row, : len(self._sizes)]
        moves = None if self._augment is None else self._augment.list_moves(self._ids, positions[None])
        return dataset.select(self._ids, positions, moves)

    def _load_batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        source = self._space.runner.source
        return data_loading.iterate_client_batches(source, self._ids, self._lane.batches, self._row, self._augment)

    def _find_loss(self, examples: Examples) -> BatchLoss | None:
        """Return None if the library computes the loss. PyTorch decides about labels that are out of range."""
        if self._space.plan.has_cross_entropy and self._network.has_labels(examples):
            return None
        return self._space.runner.loss.compute_batch_mean

    @cached_property
    def model(self) -> DirectModel:
        """The model as hooks use it."""
        space = self._space
        return DirectModel(space.hooked_networks, self._lane.hooks, torch.from_numpy(space.weights), self.statistics)

    def _run_batch_hooks(self, hooks: LaneHooks) -> Iterator[Batch | Step]:
        """Yield each step's batch, or the hooks' own step if they change the gradient."""
        model = self.model
        positions = self._lane.batches.positions[self._row]
        parts = [slice(k * self._stride, k * self._stride + size) for k, size in enumerate(self._sizes)]
        if self._space.dataset is not None and self._augment is None:
            model.examples = self._examples
        batches = self._load_batches() if model.examples is None else map(model.examples.read, parts)
        for number, batch in enumerate(batches, 1):
            model.derive_key = partial(self._derive_key, number)
            model.rate = rate = self._lane.settings.for_local_step(number).rate
            model.set_batch(batch[0], parts[number - 1])
            is_last = number == len(parts)
            step = hooks.begin_step(
                self._row, number, rate, batch, positions[number - 1], lambda: model, is_last=is_last
            )
            yield step if hooks.changes_gradients or not model.accepts(step.x) else Batch.from_tensors(step.x, step.y)

    def _take_steps(self, batches: Iterator[Batch | Step], is_fused: bool) -> float:
        total = 0.0
        for number, batch in enumerate(batches, 1):
            settings = self._lane.settings.for_local_step(number)
            if is_fused and isinstance(batch, Batch):
                total += self._network.take_step(
                    self._draw_masks(batch, number), settings.rate, self._find_loss(batch.examples)
                )
                continue
            differentiate = partial(self._differentiate, batch, number)
            loss = self._call_on_step(settings, differentiate)
            if loss is None:
                loss, gradient = differentiate(self._space.weights)
                self._apply_gradient(settings, gradient, is_fused, self.model.unused if isinstance(batch, Step) else ())
            total += loss
        return total

    def _draw_masks(self, batch: Batch, number: int) -> Batch:
        if self._space.is_random:
            random_generators.seed_global_generators(self._derive_key(number))
        return self._network.draw_masks(batch)

    def _differentiate(self, batch: Batch | Step, number: int, weights: Floats) -> tuple[float, Floats]:
        if isinstance(batch, Step):
            assert self._lane.hooks is not None
            with nullcontext() if weights is self._space.weights else self.model.holding(torch.from_numpy(weights)):
                loss, flat = self._lane.hooks.compute_gradient(batch)
            return loss.item(), as_floats(flat.numpy())
        gradient = self._network.gradient
        self._network.load(weights, self.statistics)
        return self._network.compute_gradient(
            self._draw_masks(batch, number), gradient, self._find_loss(batch.examples)
        ), gradient

    def _call_on_step(self, settings: OptimizerStepSettings, differentiate: Differentiate) -> float | None:
        """Take the step with the gradient of `on_step` and return the loss, or return None if it gives none."""
        if (hook := self._lane.adjustments.on_step) is None:
            return None

        def at(points: tuple[Tensor, ...]) -> tuple[Tensor, list[Tensor]]:
            loss, gradient = differentiate(torch.cat(points, 1)[0].numpy())
            return torch.tensor([loss], dtype=torch.float64), [torch.from_numpy(gradient)[None]]

        before = self.statistics.copy()
        loss = call_step_hook(hook, np.array([self._row]), self._stacked, settings, at)
        if loss is None:
            self.statistics[:] = before
        return None if loss is None else loss.item()

    def _apply_gradient(
        self, settings: OptimizerStepSettings, gradient: Floats, is_fused: bool, unused: Collection[int]
    ) -> None:
        if not len(gradient):
            return
        if is_fused and not unused:
            self._network.descend(gradient, settings.rate)
            return
        # The optimizer overwrites the gradient, and a hook may need its own again.
        if gradient is not self._network.gradient:
            np.copyto(self._network.gradient, gradient)
        if self._adam is not None:
            self._adam.take(settings)
            return
        parts = self._split(self._network.gradient)
        self._stacked.apply_gradients(settings, parts, find_unused_tensors(parts, unused))

    def _split(self, vector: Any) -> tuple[Tensor, ...]:
        """Return a vector as rows for PyTorch's optimizers: as one row, unless the tensors are treated differently."""
        row = data_loading.as_readonly_tensor(vector, CPU)[None]
        lane = self._lane
        if lane.settings.frozen or lane.settings.private or (lane.hooks is not None and lane.hooks.loss_hooks):
            return row.split_with_sizes(self._space.plan.program.sizes, 1)
        return (row,)

    @cached_property
    def _adam(self) -> AdamStep | None:
        """The library's Adam, if it starts anew and nothing but weight decay changes the gradient."""
        space = self._space
        lane = self._lane
        settings = self._lane.settings
        adjustments = self._lane.adjustments
        extras = lane.hooks, lane.earlier_steps, adjustments.on_step, adjustments.shift, adjustments.mask
        has_extras = any(extra is not None for extra in (*extras, adjustments.adaptive_lr))
        if not space.can_take_adam_step or has_extras or settings.frozen or settings.decay or settings.work.proximal_mu:
            return None
        return AdamStep(space.weights, self._network.gradient, *lane.slots[self._row].reshape(2, -1))

    @cached_property
    def _stacked(self) -> StackedClientParameters:
        lane = self._lane
        row = self._row
        adjustments = self._lane.adjustments
        weights = self._split(self._space.weights)
        vectors = [self._split(vector) for vector in lane.slots[row].reshape(-1, len(self.start))]
        shift = get_gradient_shift(adjustments, len(lane.clients), len(self.start))
        stacked = StackedClientParameters(
            weights=weights,
            starts=self._split(self.start),
            slots=tuple(tuple(vector[k] for vector in vectors) for k in range(len(weights))),
            earlier_steps=None if lane.earlier_steps is None else lane.earlier_steps[row : row + 1],
            shift=() if shift is None else self._split(shift[row]),
            fixed=() if adjustments.mask is None else self._split(~adjustments.mask[row]),
        )
        if adjustments.adaptive_lr is None:
            return stacked
        return replace(stacked, adaptive_rates=AdaptiveLrScheduler(adjustments.adaptive_lr, adjustments.lr_factor))
