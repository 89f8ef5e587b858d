"""Faster dropout, and faster products with frozen weights, for any model on a CPU."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.models.modules.torch_private import apply_onednn_linear

MIN_ONEDNN_WEIGHTS = 1 << 17
"""For a smaller matrix, preparing oneDNN's product takes longer than it saves."""
_LEVELS = 1 << 16


def use_fast_operations(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which this thread's calls of PyTorch use the functions of this module."""
    return _FastOperations() if device.type == "cpu" else nullcontext()


class _FastOperations(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self._replacements: dict[Any, Callable[..., Tensor]] = {functional.dropout: drop_out}
        # fedsim holds MKL to AVX2, so that its results repeat. oneDNN's repeat with the wider vectors too.
        if torch.backends.cpu.get_cpu_capability() == "AVX512" and torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
            self._replacements |= {functional.linear: _linear, torch.addmm: _addmm}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._replacements.get(func, func)(*args, **(kwargs or {}))


def drop_out(input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Do what PyTorch's dropout does, with 16 random bits for each value instead of 64. `p` is rounded to them."""
    dropped = round(p * _LEVELS)
    if not training or inplace or not 0 < dropped < _LEVELS:
        return functional.dropout(input, p, training, inplace)
    words = torch.empty(-(-input.numel() // 4), dtype=torch.int64).random_(-(2**63), None)
    is_kept = words.view(torch.int16)[: input.numel()].view(input.shape) >= dropped - _LEVELS // 2
    return input * is_kept.view(torch.uint8).to(input.dtype).mul_(_LEVELS / (_LEVELS - dropped))


def _linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    if not _suits_onednn(input, weight, bias):
        return functional.linear(input, weight, bias)
    output: Tensor = _FrozenLinear.apply(input, weight, bias)  # type: ignore[no-untyped-call]
    return output


def _addmm(input: Tensor, mat1: Tensor, mat2: Tensor, **options: Any) -> Tensor:
    if options or not _suits_onednn(mat1, mat2.T, input):
        return torch.addmm(input, mat1, mat2, **options)
    return _linear(mat1, mat2.T, input)


def _suits_onednn(input: Tensor, weight: Tensor, bias: Tensor | None) -> bool:
    if weight.ndim != 2 or weight.numel() < MIN_ONEDNN_WEIGHTS or input.ndim < 2 or not input.numel():
        return False
    if bias is not None and bias.shape != weight.shape[:1]:
        return False
    parameters = [weight] if bias is None else [weight, bias]
    if torch.is_autocast_enabled("cpu") or any(tensor.dtype != torch.float32 for tensor in (input, *parameters)):
        return False
    is_dense = weight.is_contiguous() or weight.T.is_contiguous()
    return is_dense and not (torch.is_grad_enabled() and any(tensor.requires_grad for tensor in parameters))


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, input: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        context.weight = weight
        # A view could not be changed in place later.
        return apply_onednn_linear(input, weight, bias).detach()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return apply_onednn_linear(gradients[0], context.weight.T, None), None, None
