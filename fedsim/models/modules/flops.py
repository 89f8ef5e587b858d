"""Count the floating-point operations of a forward pass."""

from __future__ import annotations

import torch
from torch import Tensor, nn

WEIGHT_USES_PER_IMAGE = 200
"""Roughly how often a vision transformer or a ResNet uses each weight for one image of 224 x 224 pixels."""


def estimate_pretrained_flops(module: nn.Module, tokens: int | None) -> float:
    """Estimate the floating-point operations of a forward pass over a token sequence or an image, without running it.

    >>> estimate_pretrained_flops(nn.Sequential(nn.Embedding(9, 3), nn.Linear(3, 4)), tokens=10)
    240.0
    """
    layers = (layer for layer in module.modules() if not isinstance(layer, nn.Embedding))
    weights = sum(weight.numel() for layer in layers for weight in layer.parameters(recurse=False) if weight.dim() > 1)
    return 2.0 * weights * (tokens or WEIGHT_USES_PER_IMAGE)


def count_forward_flops(module: nn.Module, input_shape: tuple[int, ...], *, tokens: bool = False) -> float:
    """Return the multiplications and additions of one example's forward pass in linear and convolution layers.

    >>> count_forward_flops(nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2)), (3,))
    40.0
    """
    total = 0.0

    def add_layer_flops(layer: nn.Module, _: object, output: object) -> None:
        nonlocal total
        weight = getattr(layer, "weight", None)
        if isinstance(weight, Tensor) and weight.dim() > 1 and isinstance(output, Tensor):
            total += 2.0 * weight.numel() * (output.numel() // weight.shape[0])  # One multiply and one add.

    hooks = [layer.register_forward_hook(add_layer_flops) for layer in module.modules()]
    try:
        with torch.no_grad():
            module(torch.zeros((1, *input_shape), dtype=torch.int64 if tokens else torch.float32))
    finally:
        for hook in hooks:
            hook.remove()
    return total
