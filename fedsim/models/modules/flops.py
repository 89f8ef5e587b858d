"""Count the floating-point operations of a model's matrix products, convolutions, recurrences and attention.

`torch.utils.flop_counter` misses recurrent layers and attention on a CPU, and takes seconds to import the compiler.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.models.modules.torch_private import TorchDispatchMode

WEIGHT_USES_PER_IMAGE = 200
"""Roughly how often a vision transformer or a ResNet uses each weight for one image of 224 x 224 pixels."""
_PRODUCTS = {"mm": 0, "bmm": 0, "mv": 0, "addmm": 1, "baddbmm": 1, "addmv": 1, "_addmm_activation": 1}
"""The position of the left factor among the arguments of each matrix product."""
_RECURRENT_WEIGHTS: dict[str, int | slice] = {"mkldnn_rnn_layer": slice(1, 3), "_cudnn_rnn": 1, "miopen_rnn": 1}
"""Where the list of weights is among the arguments of each recurrence."""
_FUSED_TRANSFORMER_LAYERS = ("_native_multi_head_attention", "_transformer_encoder_layer_fwd")


@dataclass(frozen=True)
class Flops:
    """The operations for one example. The backward pass skips frozen layers that no trainable one precedes."""

    forward: float
    backward: float


def estimate_pretrained_flops(module: nn.Module, tokens: int | None) -> float:
    """Estimate the floating-point operations of a forward pass over a token sequence or an image, without running it.

    >>> estimate_pretrained_flops(nn.Sequential(nn.Embedding(9, 3), nn.Linear(3, 4)), tokens=10)
    240.0
    """
    layers = (layer for layer in module.modules() if not isinstance(layer, nn.Embedding))
    weights = sum(weight.numel() for layer in layers for weight in layer.parameters(recurse=False) if weight.dim() > 1)
    return 2.0 * weights * (tokens or WEIGHT_USES_PER_IMAGE)


def count_flops(forward: Callable[[Tensor], object], x: Tensor) -> Flops:
    """Run a forward pass on the batch `x`, and return the operations per example.

    >>> count_flops(nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.Linear(4, 2)), torch.ones(5, 3))
    Flops(forward=40.0, backward=16.0)
    """
    with torch.enable_grad(), _FlopCounter() as counter:  # type: ignore[no-untyped-call]
        forward(x)
    return Flops(counter.forward / len(x), counter.backward / len(x))


class _FlopCounter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    forward = backward = 0.0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        # Otherwise the first operation imports the compiler.
        return False

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        output = func(*args, **(kwargs or {}))
        products, factors = _count_products(func.overloadpacket.__name__, args, output)
        self.forward += 2.0 * products
        self.backward += 2.0 * products * min(2, sum(factor.requires_grad for factor in factors))
        return output


def _count_products(name: str, args: Sequence[Any], output: Any) -> tuple[int, Sequence[Tensor]]:
    """Return the multiplications of an ATen operator, and the tensors that it multiplies."""
    if name in _PRODUCTS:
        left, right = args[_PRODUCTS[name] :][:2]
        return output.numel() * left.shape[-1], (left, right)
    if name in ("convolution", "_convolution"):
        x, weight = args[:2]
        is_transposed = args[6]
        return (x if is_transposed else output).numel() * weight.shape[1:].numel(), (x, weight)
    if name.startswith("_scaled_dot_product"):
        query, key, value = args[:3]
        return query.shape[:-1].numel() * key.shape[-2] * (query.shape[-1] + value.shape[-1]), args[:3]
    if name in _RECURRENT_WEIGHTS:
        weights = [weight for weight in args[_RECURRENT_WEIGHTS[name]] if weight.dim() == 2]
        return _count_tokens(args[0]) * sum(weight.numel() for weight in weights), (args[0], *weights)
    if name in _FUSED_TRANSFORMER_LAYERS:
        x = args[0]
        weights = [arg for arg in args if isinstance(arg, nn.Parameter) and arg.dim() == 2]
        attention = 0 if x.is_nested else 2 * x.numel() * x.shape[1]
        return _count_tokens(x) * sum(weight.numel() for weight in weights) + attention, ()
    return 0, ()


def _count_tokens(x: Tensor) -> int:
    return x.numel() // x.size(-1)
