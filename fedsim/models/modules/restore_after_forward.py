"""Undo the side effects of a trial forward pass on a module's tensors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from fedsim.models.modules import torch_private


@contextmanager
def restoring_module_tensors(module: nn.Module) -> Iterator[None]:
    """Restore the trainable parameters and the buffers of a module at the end of a `with` block.

    A forward pass may change a tensor in place, assign to `weight.data`, or replace a buffer. All three are undone.
    """
    weights = [
        (weight, weight.detach(), weight.detach().clone()) for weight in module.parameters() if weight.requires_grad
    ]
    buffers = [
        (layer, key, tensor, tensor.detach().clone())
        for layer in module.modules()
        for key, tensor in torch_private.get_buffers(layer).items()
        if tensor is not None
    ]
    try:
        yield
    finally:
        with torch.no_grad():
            for layer, key, tensor, value in buffers:
                torch_private.get_buffers(layer)[key] = tensor
                if tensor.shape == value.shape and not are_tensors_equal(tensor, value):
                    tensor.copy_(value)
            for weight, memory, value in weights:
                weight.data = memory
                weight.copy_(value)
                weight.grad = None


def are_tensors_equal(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors, dense or sparse, hold the same values. NaN equals NaN."""
    if (one.shape, one.dtype, one.layout) != (other.shape, other.dtype, other.layout):
        return False
    if one.layout != torch.strided:
        one = one.to_sparse_coo().coalesce()  # type: ignore[no-untyped-call]
        other = other.to_sparse_coo().coalesce()  # type: ignore[no-untyped-call]
        return are_tensors_equal(one.indices(), other.indices()) and are_tensors_equal(one.values(), other.values())
    return bool(((one == other) | ((one != one) & (other != other))).all())


def add_noise_to_weights(weights: Sequence[Tensor]) -> None:
    """Add small, reproducible noise to a model's weights in place, to prepare for a test of its gradients.

    Without the noise, a layer that starts at zero would make the gradients of earlier layers zero.
    """
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for weight in weights:
            weight.add_(torch.empty(weight.shape).uniform_(-0.1, 0.1, generator=generator).to(weight.device))
