"""The parameters of several clients, stacked along a leading axis, and the optimizer step that updates them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.heavy_ball import can_take_heavy_ball_step, take_heavy_ball_step
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.tensor_list import TensorList, select_tensors
from fedsim.core.client_hooks import Rows, TrainingAdjustments
from fedsim.optimizers import Optimizer
from fedsim.optimizers.adaptive_lr import (
    AdaptiveLrScheduler,
    flatten_to_one_row_per_client,
    scale_optimizer_step_per_client,
)


@dataclass(frozen=True)
class StackedClientParameters:
    """The model parameters and optimizer states of several clients, each tensor with a leading client axis.

    The attributes that are tuples have one entry per parameter tensor of the model.

    Attributes
    ----------
    weights : the current parameters, which each step updates in place.
    starts : the parameters at the start of the round. They have one row if all clients start from the same model.
    slots : the optimizer's state tensors for each parameter, such as momentum. Plain SGD has none.
    earlier_steps : the number of optimizer steps that each client took in earlier rounds. None for a new optimizer.
    shift : a drift correction that is added to every gradient before clipping. It is empty without a correction.
    adaptive_rates : adapts each client's learning rate to its gradients. None if all clients use the round's rate.
    skipped_steps : for each parameter index, the number of steps of this round in which the parameter had no gradient.
    fixed : which entries do not train. It is empty without a mask.
    """

    weights: tuple[Tensor, ...]
    starts: tuple[Tensor, ...]
    slots: tuple[tuple[Tensor, ...], ...]
    earlier_steps: Tensor | None = None
    shift: tuple[Tensor, ...] = ()
    adaptive_rates: AdaptiveLrScheduler | None = None
    skipped_steps: Counter[int] = field(default_factory=Counter)
    fixed: tuple[Tensor, ...] = ()

    def select_first_clients(self, count: int) -> StackedClientParameters:
        """Return views of the parameters and optimizer states of only the first `count` clients."""
        return StackedClientParameters(
            tuple(weight[:count] for weight in self.weights),
            self.starts if len(self.starts[0]) == 1 else tuple(start[:count] for start in self.starts),
            tuple(tuple(slot[:count] for slot in slots) for slots in self.slots),
            None if self.earlier_steps is None else self.earlier_steps[:count],
            tuple(shift[:count] for shift in self.shift),
            self.adaptive_rates,
            self.skipped_steps,
            tuple(fixed[:count] for fixed in self.fixed),
        )

    def select_client(self, row: int) -> StackedClientParameters:
        """Return views of what SGD needs of one client, without the client axis."""
        return StackedClientParameters(
            tuple(weight[row] for weight in self.weights),
            tuple(start[row if start.shape[0] > 1 else 0] for start in self.starts),
            tuple(tuple(slot[row] for slot in slots) for slots in self.slots),
            shift=tuple(shift[row] for shift in self.shift),
        )

    @cached_property
    def first_client_state(self) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
        """The first client's slots, starting parameters and shift, without the client axis."""
        slots = [slot[0] for slots in self.slots for slot in slots]
        return slots, [start[0] for start in self.starts], [shift[0] for shift in self.shift]

    def apply_gradients(
        self, update: OptimizerStepSettings, gradients: Sequence[Tensor], unused: Collection[int] = ()
    ) -> None:
        """Take one optimizer step for all clients, in place. The gradients are overwritten.

        `unused` holds the indices of the parameters that the loss does not depend on. The step skips these parameters,
        as `torch.optim` skips those without a gradient.
        """
        # The gradients of unused parameters are zero. Skipping means no weight decay, no momentum, and no change to the
        # optimizer's state. A proximal term or a drift correction gives every parameter a gradient, so then only weight
        # decay is skipped.
        if update.is_plain_sgd and not self.shift and self.weights[0].is_cpu:
            for weight, gradient in zip(self.weights, gradients, strict=True):
                weight.add_(gradient, alpha=-update.rate)
            return
        if not unused and can_take_heavy_ball_step(update, self.weights, gradients):
            velocities = [slot for slots in self.slots for slot in slots]
            take_heavy_ball_step(update, self.weights, gradients, velocities, self.starts, self.shift)
            return
        if not update.is_heavy_ball or update.work.weight_decay or update.work.proximal_mu or self.shift:
            # Of all steps, only SGD with momentum can use the sparse gradients of `nn.Embedding(sparse=True)`.
            gradients = [gradient.to_dense() if gradient.is_sparse else gradient for gradient in gradients]
        if update.frozen and (self.adaptive_rates is not None or update.work.clip_norm is not None):
            # Both read the gradients of all tensors.
            gradients = [torch.zeros_like(g) if k in update.frozen else g for k, g in enumerate(gradients)]
        if self.adaptive_rates is not None:
            self._zero_fixed_entries(gradients)
            # Read the gradients before `apply_gradients` overwrites them, then rescale the common step for each client.
            factor = self.adaptive_rates.compute_lr_multipliers(gradients)
            before = [weight.clone() for weight in self.weights]
            replace(self, adaptive_rates=None).apply_gradients(update, gradients, unused)
            scale_optimizer_step_per_client(before, self.weights, factor)
            self.adaptive_rates.update_lr_multipliers(before, self.weights)
            return
        work = update.work
        parts = self._group_tensors(update, gradients, unused)
        if self.shift:
            for part in parts:
                if part[0] not in update.frozen:
                    gradient = select_tensors(gradients, part).add_(select_tensors(self.shift, part))
                    if update.decay:
                        gradient.add_(select_tensors(self.weights, part), alpha=update.decay)
        if work.clip_norm is not None:
            if work.proximal_mu:
                for part in parts:
                    self._add_proximal_term(update, gradients, part)
            self._zero_fixed_entries(gradients)
            gradients = clip_gradients(gradients, work.clip_norm)
        slots = list(zip(*self.slots, strict=True))
        for part in parts:
            k = part[0]
            if k in update.frozen:
                continue
            weight = select_tensors(self.weights, part)
            gradient = select_tensors(gradients, part)
            optimizer = update.optimizer
            if k in unused:
                if not (work.proximal_mu or self.shift):
                    self.skipped_steps[k] += 1
                    continue
                optimizer = replace(optimizer, weight_decay=0.0)
            elif work.weight_decay and not optimizer.has_decoupled_decay:
                gradient.add_(weight, alpha=work.weight_decay)
            if work.proximal_mu and work.clip_norm is None:
                self._add_proximal_term(update, gradients, part)
            count = self._get_step_count(
                update.step_number - self.skipped_steps[k] if optimizer.uses_step_count else update.step_number, weight
            )
            if self.fixed:
                gradient.masked_fill_(self.fixed[k], 0.0)
            optimizer.step(weight, gradient, tuple(select_tensors(slot, part) for slot in slots), update.rate, count)
            if self.fixed:
                # Decoupled weight decay and momentum from earlier rounds move weights that have no gradient.
                torch.where(self.fixed[k], self.starts[k], weight, out=weight)

    def _group_tensors(
        self, update: OptimizerStepSettings, gradients: Sequence[Tensor], unused: Collection[int]
    ) -> list[Sequence[int]]:
        """Return the indices of the tensors that step together: on a GPU, all that are treated alike."""
        indices = range(len(self.weights))
        if self.weights[0].is_cpu or self.fixed or self.earlier_steps is not None:
            return [(k,) for k in indices]
        alone = {*update.frozen, *update.private, *unused, *self.skipped_steps}
        alone |= {k for k in indices if gradients[k].is_sparse}
        together = [k for k in indices if k not in alone]
        return [part for part in (together, *((k,) for k in sorted(alone))) if part]

    def _zero_fixed_entries(self, gradients: Sequence[Tensor]) -> None:
        for gradient, fixed in zip(gradients, self.fixed, strict=False):
            gradient.masked_fill_(fixed, 0.0)

    def _add_proximal_term(
        self, update: OptimizerStepSettings, gradients: Sequence[Tensor], part: Sequence[int]
    ) -> None:
        if part[0] not in update.private:
            distance = select_tensors(self.weights, part).sub(select_tensors(self.starts, part))
            select_tensors(gradients, part).add_(distance, alpha=update.work.proximal_mu)

    def _get_step_count(self, number: int, weight: Tensor) -> float | Tensor:
        """Return how many steps the optimizer has taken, including the current local step `number`.

        If optimizer states are kept between rounds, the result has one count per client.
        """
        return (
            number if self.earlier_steps is None else (self.earlier_steps + number).view(-1, *[1] * (weight.ndim - 1))
        )


def get_gradient_shift(adjustments: TrainingAdjustments, count: int, size: int) -> Rows | None:
    """Return the rows to add to the gradients. Kernels apply `decay` along with them, so it needs zeros at least."""
    if adjustments.shift is None and adjustments.decay:
        return np.broadcast_to(np.zeros(size, np.float32), (count, size))
    return adjustments.shift


def find_unused_tensors(gradients: Sequence[Tensor], candidates: Collection[int]) -> set[int]:
    """Return those of the tensors that the task's loss does not use to which no hook has given a gradient either."""
    return {k for k in candidates if not gradients[k].any()}


def make_gradients_writable(gradients: Sequence[Tensor]) -> list[Tensor]:
    """Return the gradients in a form that is safe to modify in place, by copying those that share memory."""
    # Autograd returns the same tensor for both terms of `a + b`, and an expanded scalar for `a.sum()`.
    seen: set[int] = set()
    writable = []
    for gradient in gradients:
        copy = False
        if gradient.layout == torch.strided:
            address = gradient.untyped_storage().data_ptr()
            copy = address in seen or 0 in gradient.stride()
            seen.add(address)
        writable.append(gradient.clone() if copy else gradient)
    return writable


def clip_gradients(gradients: Sequence[Tensor], max_norm: float) -> list[Tensor]:
    """Clip each client's gradients to `max_norm`, where the norm is taken over all of the client's tensors.

    As in PyTorch, the gradients are multiplied by min(1, max_norm / (norm + 1e-6)).

    >>> first, second = clip_gradients([torch.tensor([[3.0], [0.3]]), torch.tensor([[4.0], [0.4]])], 1.0)
    >>> [round(value, 5) for value in [*first.flatten().tolist(), *second.flatten().tolist()]]
    [0.6, 0.3, 0.8, 0.4]
    """
    is_one_call = gradients[0].is_cuda and len(gradients[0]) == 1
    if is_one_call:
        norms = list(TensorList(gradients).norm().tensors)
    else:
        norms = [torch.linalg.vector_norm(flatten_to_one_row_per_client(gradient), dim=1) for gradient in gradients]
    factor = (max_norm / (torch.linalg.vector_norm(torch.stack(norms), dim=0) + 1e-6)).clamp(max=1.0)  # (A,)
    if is_one_call:
        return list(TensorList(gradients).mul(factor).tensors)
    return [gradient * factor.view(-1, *[1] * (gradient.ndim - 1)) for gradient in gradients]


def unflatten_optimizer_state(
    state: npt.NDArray[np.float32], size: int, slots: int
) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.float64] | None]:
    """Split each client's flat optimizer state into its state vectors, such as momentum, and its step count.

    The vectors have the shape (clients, state vectors, parameters). The step counts are None if the optimizer does not
    use them.
    """
    vectors = state[:, : slots * size].reshape(len(state), slots, size)
    return vectors, state[:, -1].astype(np.float64) if state.shape[1] > slots * size else None


def flatten_optimizer_state(
    optimizer: Optimizer,
    slots: npt.NDArray[np.float32],
    steps: npt.NDArray[np.int64],
    previous_state: npt.NDArray[np.float32] | None,
) -> npt.NDArray[np.float32] | None:
    """Return one flat optimizer state per client: its state vectors, then its step count if the optimizer uses it.

    Return None if the optimizer has no state.
    """
    if not optimizer.num_state_vectors or not optimizer.uses_step_count:
        return slots if optimizer.num_state_vectors else None
    total_steps = steps if previous_state is None else previous_state[:, -1] + steps
    return np.concatenate([slots, total_steps[:, None].astype(np.float32)], axis=1)
