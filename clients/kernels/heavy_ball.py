"""One step of SGD with momentum on a CPU, in few calls and few passes over memory.

The results have the same bits as the tensor-by-tensor step of `StackedClientParameters.apply_gradients`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.models.modules import torch_private

MAX_ELEMENTS = 1 << 21
"""For more parameters, it is faster to finish one tensor while it is in the cache, and it needs less memory."""
_SIMD_BLOCK = 32
"""PyTorch's fused step rounds differently in the elements that do not fill its vector (SIMD) loop."""


def can_take_heavy_ball_step(
    update: OptimizerStepSettings, weights: Sequence[Tensor], gradients: Sequence[Tensor]
) -> bool:
    """Return whether `take_heavy_ball_step` suits the step's settings and tensors."""
    return (
        update.is_heavy_ball
        and weights[0].is_cpu
        and sum(map(Tensor.numel, weights)) <= MAX_ELEMENTS
        and not any(gradient.is_sparse for gradient in gradients)
        # If weights share memory, the step of one depends on whether the other has taken its own.
        and len({weight.untyped_storage().data_ptr() for weight in weights}) == len(weights)
    )


def take_heavy_ball_step(
    update: OptimizerStepSettings,
    weights: Sequence[Tensor],
    gradients: Sequence[Tensor],
    velocities: Sequence[Tensor],
    starts: Sequence[Tensor],
    shifts: Sequence[Tensor],
) -> None:
    """Update the weights and velocities in place. The gradients are unchanged, so they may share memory.

    `velocities` is empty without momentum, and `shifts` without a drift correction.
    """
    work = update.work
    weights = list(weights)
    gradients = list(gradients)
    decay = work.weight_decay
    if shifts:
        gradients = list(torch_private.foreach_add(gradients, list(shifts)))
        if update.decay:
            torch_private.foreach_add_(gradients, weights, alpha=update.decay)
    if work.proximal_mu:
        if decay:
            gradients = list(torch_private.foreach_add(gradients, weights, alpha=decay))
        distances = torch_private.foreach_sub(weights, list(starts))
        gradients = list(torch_private.foreach_add(gradients, distances, alpha=work.proximal_mu))
        decay = 0.0
    if not velocities:
        _step_unfused(weights, gradients, [], update.rate, 0.0, decay)
        return
    fused: list[tuple[Tensor, ...]] = []
    others: list[tuple[Tensor, ...]] = []
    for tensors in zip(weights, gradients, velocities, strict=True):
        fits = not tensors[0].numel() % _SIMD_BLOCK and all(map(Tensor.is_contiguous, tensors))
        (fused if fits and _is_fused_step_exact() else others).append(tensors)
    for step, group in ((_step_fused, fused), (_step_unfused, others)):
        if group:
            weights, gradients, velocities = map(list, zip(*group, strict=True))
            step(weights, gradients, velocities, update.rate, work.momentum, decay)


def _step_unfused(
    weights: list[Tensor], gradients: list[Tensor], velocities: list[Tensor], rate: float, momentum: float, decay: float
) -> None:
    if decay:
        gradients = list(torch_private.foreach_add(gradients, weights, alpha=decay))
    if velocities:
        torch_private.foreach_mul_(velocities, _to_tensor(momentum))
        torch_private.foreach_add_(velocities, gradients)
    torch_private.foreach_add_(weights, velocities or gradients, alpha=-rate)


@cache
def _to_tensor(value: float) -> Tensor:
    """PyTorch would convert a Python number again for each tensor of a list."""
    return torch.tensor(value, dtype=torch.float32)


def _step_fused(
    weights: list[Tensor], gradients: list[Tensor], velocities: list[Tensor], rate: float, momentum: float, decay: float
) -> None:
    torch_private.fused_sgd_(
        weights,
        gradients,
        velocities,
        weight_decay=decay,
        momentum=momentum,
        lr=rate,
        dampening=0.0,
        nesterov=False,
        maximize=False,
        is_first_step=False,
    )


@cache
def _is_fused_step_exact() -> bool:
    """Return whether the fused step has the bits of the unfused one, which depends on how PyTorch was compiled."""
    values = torch.randn((3, 101 * _SIMD_BLOCK), generator=torch.Generator().manual_seed(0), dtype=torch.float32)
    fused = values.clone()
    unfused = values.clone()
    for decay in (0.0, 0.3):
        try:
            _step_fused([fused[0]], [fused[1]], [fused[2]], 0.7, 0.9, decay)
        except NotImplementedError:
            return False
        _step_unfused([unfused[0]], [unfused[1]], [unfused[2]], 0.7, 0.9, decay)
    return torch.equal(fused, unfused)
