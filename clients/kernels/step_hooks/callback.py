"""Call an `on_step` hook before each local step.

The hook may compute gradients on the step's batches and replace them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.device_arrays import view_tensor_as_array
from fedsim.clients.kernels.data_loading import LocalStepMinibatches, copy_to_tensor
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.core.client_hooks import LocalStep, Rows, StepHook
from fedsim.core.contracts import Ids

GradientFunction = Callable[[tuple[Tensor, ...]], tuple[Tensor, Sequence[Tensor]]]
"""A function that returns each client's loss and gradients on one step's batches, at the given parameter tensors."""


def call_step_hook(
    hook: StepHook,
    rows: Ids,
    stacked: StackedClientParameters,
    update: OptimizerStepSettings,
    differentiate: GradientFunction,
) -> Tensor | None:
    """Call an `on_step` hook, which can replace the gradients of several clients' next local training step.

    If the hook returns gradients, take the optimizer step with them, and return each client's batch loss. A hook may
    evaluate the loss several times, and its first evaluation is the one returned. If the hook returns no gradients,
    return None, and the caller takes its usual step.
    """
    losses: list[Tensor] = []

    def split(flat: Rows) -> tuple[Tensor, ...]:
        ends = np.cumsum([weight[0].numel() for weight in stacked.weights]).tolist()
        return tuple(
            copy_to_tensor(flat[:, first:last].astype(np.float32, copy=False), weight.device).view(weight.shape)
            for first, last, weight in zip([0, *ends], ends, stacked.weights, strict=False)
        )

    def compute_gradient(points: Rows) -> Rows:
        loss, gradients = differentiate(split(points))
        losses.append(loss)
        return _flatten_per_client(gradients)

    replacement = hook(LocalStep(rows, _flatten_per_client(stacked.weights), update.rate, compute_gradient))
    if replacement is None:
        return None
    with torch.no_grad():
        stacked.apply_gradients(update, split(replacement))
    return losses[0] if losses else differentiate(tuple(weight.clone() for weight in stacked.weights))[0]


def _flatten_per_client(tensors: Sequence[Tensor]) -> Rows:
    """Concatenate tensors that have a leading client axis into one flat vector per client."""
    return view_tensor_as_array(
        torch.cat([tensor.detach().to_dense().reshape(len(tensor), -1) for tensor in tensors], dim=1)
    )


@dataclass(frozen=True)
class _GradientRecorder(StackedClientParameters):
    """A stand-in for the clients' parameters that records the gradients of a step instead of applying them."""

    gradients: list[Tensor] = field(default_factory=list)

    def apply_gradients(
        self, update: OptimizerStepSettings, gradients: Sequence[Tensor], *args: object, **kwargs: object
    ) -> None:
        """Record the clients' gradients instead of taking an optimizer step, for use by an `on_step` hook."""
        self.gradients.extend(gradients)


@dataclass(frozen=True)
class TrainingStepWithHook:
    """Runs an `on_step` hook, which can replace the gradients, before each local step of a group of clients."""

    kernel_step: Callable[[StackedClientParameters, LocalStepMinibatches, OptimizerStepSettings], Tensor]
    hook: StepHook
    # During training, the clients are sorted by their number of steps. This is each client's index before sorting.
    order: Ids

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Take one local step for several clients, after calling the `on_step` hook, which may replace the gradients.

        Return each client's batch loss before the step.
        """

        def differentiate(points: tuple[Tensor, ...]) -> tuple[Tensor, Sequence[Tensor]]:
            recorder = _GradientRecorder(points, stacked.starts, stacked.slots)
            # The fast paths would change the parameters without storing a gradient.
            return self.kernel_step(
                recorder, batch, replace(update, is_plain_sgd=False, is_heavy_ball=False)
            ), recorder.gradients

        losses = call_step_hook(self.hook, self.order[: len(stacked.weights[0])], stacked, update, differentiate)
        return self.kernel_step(stacked, batch, update) if losses is None else losses
