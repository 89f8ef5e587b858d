"""Draw the large dropout masks of any module on a CPU with the text path's generator.

A module that the tracer understands keeps PyTorch's masks, because all of its kernels must draw the same ones.

The generator covers `nn.Dropout`, `functional.dropout` and `scaled_dot_product_attention`. With a recent PyTorch, it
also covers `nn.MultiheadAttention`, and models that use `torch.utils.checkpoint`.

A model keeps PyTorch's masks if it makes so many small calls that intercepting them would cost more than it saves. It
also keeps them if a trial shows that its backward pass would draw other masks than its forward pass.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.text.backward_trial import RandomDraws
from fedsim.clients.kernels.text.dropout import attend, drop_out
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.torch_private import compute_gradients, is_transformed
from fedsim.models.modules.trial_run import trial_run
from fedsim.task import Loss

MIN_VALUES = 1 << 14
"""The size of a large mask. At 6,400 values, PyTorch's generator is as fast."""
MIN_VALUES_PER_CALL = 2000
"""Each call of a PyTorch function pays for the interception, about as much as this many values save twice over."""
_redispatch: Callable[..., Any] | None = getattr(torch.overrides, "redispatch_function", None)
"""Runs a function with the mode still on. Old releases of PyTorch lack it."""
_OUTER_FUNCTIONS = (
    functional.multi_head_attention_forward,
    Tensor.backward,
    torch.autograd.backward,
    torch.autograd.grad,
)
"""These call dropout themselves. A backward pass does so if it repeats the forward pass, and needs the same masks."""


class FastDropout(TorchFunctionMode):
    """Draws masks of at least `min_values` with the fast generator, and counts their values and all calls."""

    def __init__(self, min_values: float = MIN_VALUES) -> None:
        super().__init__()
        self._min_values = min_values
        self.calls = 0
        self.values = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.calls += 1
        kwargs = kwargs or {}
        if func is functional.dropout:
            return self._drop_out(*args, **kwargs)
        if func is functional.scaled_dot_product_attention:
            return self._attend(*args, **kwargs)
        if _redispatch is not None and func in _OUTER_FUNCTIONS:
            with self:
                return _redispatch(func, types, args, kwargs)
        return func(*args, **kwargs)

    def _drop_out(self, input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
        if not (training and p and _is_plain(input) and self._count_if_large(input.numel())):
            return functional.dropout(input, p, training, inplace)
        output = drop_out(input, p)
        return input.copy_(output) if inplace else output

    def _attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        *others: Any,
        **options: Any,
    ) -> Tensor:
        function: Callable[..., Tensor] = functional.scaled_dot_product_attention
        if dropout_p and _is_plain(query) and self._count_if_large(query.shape[:-1].numel() * key.shape[-2]):
            function = attend
        return function(query, key, value, attn_mask, dropout_p, *others, **options)

    def _count_if_large(self, values: int) -> bool:
        if values < self._min_values:
            return False
        self.values += values
        return True


def _is_plain(x: Tensor) -> bool:
    """Under `vmap`, one seed cannot serve the whole batch. The factors have the precision of float32."""
    is_dense = type(x) is Tensor and x.layout == torch.strided and not x.is_nested
    return is_dense and x.is_cpu and x.dtype in (torch.float32, torch.bfloat16) and not is_transformed(x)


def gains_from_fast_dropout(
    module: nn.Module, loss: Loss, x: Tensor, y: Tensor, batch_size: int, *, uses_backward: bool
) -> bool:
    """Try a module on a few examples, and return whether `FastDropout` is both faster for its batches and safe."""
    scale = batch_size / len(x)
    with suppress(Exception), trial_run(module, x.device), torch.enable_grad():
        with torch.no_grad(), FastDropout(MIN_VALUES / scale) as counted:
            module(x.clone())
        is_faster = counted.values * scale > MIN_VALUES_PER_CALL * counted.calls
        return is_faster and not _is_traceable(module, x) and _repeats_masks(module, loss, x, y, uses_backward)
    return False


def _is_traceable(module: nn.Module, x: Tensor) -> bool:
    try:
        trace_table(module, tuple(x.shape[1:]))
    except UnsupportedError:
        return False
    return True


def _repeats_masks(module: nn.Module, loss: Loss, x: Tensor, y: Tensor, uses_backward: bool) -> bool:
    """Return whether the backward pass draws only the random numbers that the forward pass drew."""
    with FastDropout(0):
        with RandomDraws() as forward:
            value = loss.compute_batch_mean(module(x.clone()), y.clone())
        with RandomDraws() as backward:
            try:
                if uses_backward:
                    value.backward()  # type: ignore[no-untyped-call]
                else:
                    compute_gradients(value, list_trainable_parameters(module))
            finally:
                module.zero_grad()
    if _redispatch is None:
        return not backward.draws
    return bool(backward.draws <= forward.draws)
