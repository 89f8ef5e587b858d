"""Gradient accumulation (`client.accumulate`) and mixed precision (`client.precision`) for one local step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.gpu import warn_if_bfloat16_is_emulated
from fedsim.clients.kernels.stacked_parameters import make_gradients_writable
from fedsim.task import Loss

Gradients = Sequence[Tensor | None]


def compute_model_output(module: Callable[[Any], Tensor], x: Any, precision: str) -> Tensor:
    """Run a module on the batch `x`. With the precision bfloat16, use autocast and convert the output to float32."""
    if precision == "float32":
        return module(x)
    if x.device.type == "cuda":
        warn_if_bfloat16_is_emulated()
    with torch.autocast(x.device.type, dtype=torch.bfloat16):
        output = module(x)
    return output.float()


def accumulate_gradients(
    differentiate: Callable[[Tensor, Tensor, Tensor], tuple[Tensor, Gradients]],
    loss: Loss,
    x: Tensor,
    y: Tensor,
    size: int,
) -> tuple[Tensor, Gradients]:
    """Return the mean loss of a batch and its gradients, computed in parts of at most `size` examples to save memory.

    Each part is weighted by its share of the unmasked targets, so the result equals that of a single pass.

    Parameters
    ----------
    differentiate : takes inputs, targets and a weight, and returns the weighted mean loss and its gradients. A gradient
        is None if the loss does not use the parameter.
    """
    counts = torch.stack([part.sum() for part in torch.split(loss.compute_example_weights(y), size)])
    shares = counts / counts.sum().clamp(min=torch.finfo(counts.dtype).tiny)  # All targets may be masked.
    return add_up_gradients(map(differentiate, torch.split(x, size), torch.split(y, size), shares), x.device)


def add_up_gradients(parts: Iterable[tuple[Tensor, Gradients]], device: torch.device) -> tuple[Tensor, Gradients]:
    """Return the sums of the losses and of the gradients of one or more parts of a batch."""
    total = torch.zeros((), device=device)
    sums: dict[int, Tensor] = {}
    for value, gradients in parts:
        total += value
        used = {k: gradient for k, gradient in enumerate(gradients) if gradient is not None}
        for k, gradient in zip(used, make_gradients_writable([*used.values()]), strict=True):
            sums[k] = sums[k].add_(gradient) if k in sums else gradient
    return total, [sums.get(k) for k in range(len(gradients))]
