"""Gradient checkpointing: keep only each block's inputs, and recompute its activations in the backward pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core import ScenarioError
from fedsim.models.lora.factors import RESIDUAL


def enable_checkpointing(module: nn.Module) -> None:
    """Make a module recompute its activations. Its gradients do not change.

    A model of transformers uses that library's implementation. In any other module, the blocks are the elements with
    parameters of the outermost `nn.ModuleList` and `nn.Sequential` containers.

    Raises
    ------
    ScenarioError : the module has no such blocks.
    """
    if not _enable(module):
        raise ScenarioError(
            "client.gradient_checkpointing: the model has no blocks to recompute; put its layers into an nn.ModuleList "
            "or an nn.Sequential, or remove this key"
        )


def _enable(module: Any) -> bool:
    """Enable checkpointing in a part of a model, and return whether it has any blocks."""
    if getattr(module, "supports_gradient_checkpointing", False):
        # The reentrant form does not work with `torch.autograd.grad`.
        # Newer versions of transformers have renamed the method.
        enable = getattr(module, "activation_checkpointing_enable", None) or module.gradient_checkpointing_enable
        enable({"use_reentrant": False})
        return True
    if isinstance(module, torch.jit.ScriptModule):
        return False
    is_container, found = isinstance(module, nn.ModuleList | nn.Sequential), False
    for child in module.children():
        if is_container and _is_block(child):
            child.forward, found = MethodType(_forward_with_checkpoint, child), True
        else:
            found |= _enable(child)
    return found


def _is_block(part: nn.Module) -> bool:
    """Return whether a container's element is a layer with parameters that its class's `forward` computes."""
    is_container = isinstance(part, nn.ModuleList | nn.ModuleDict | torch.jit.ScriptModule)
    has_own_blocks = getattr(part, "supports_gradient_checkpointing", False)
    return not (is_container or has_own_blocks or "forward" in vars(part)) and any(True for _ in part.parameters())


def _forward_with_checkpoint(block: nn.Module, *inputs: Any, **options: Any) -> Any:
    from torch.utils.checkpoint import checkpoint  # This takes seconds, because it imports torch._dynamo.

    def forward(*given: Any) -> Any:
        return type(block).forward(block, *given, **options)

    if not torch.is_grad_enabled():
        return forward(*inputs)
    buffers = [
        (layer, key, value.clone())
        for layer in block.modules()
        for key, value in layer._buffers.items()
        if value is not None and key != RESIDUAL  # That one is large, and training never changes it.
    ]
    return checkpoint(
        forward, *inputs, use_reentrant=False, context_fn=lambda: (nullcontext(), _using_earlier_buffers(buffers))
    )


@contextmanager
def _using_earlier_buffers(buffers: list[tuple[nn.Module, str, Tensor]]) -> Iterator[None]:
    """Give the recomputation copies of the buffers from before the forward pass, so statistics are updated once."""
    current = [layer._buffers[key] for layer, key, _ in buffers]
    for layer, key, before in buffers:
        layer._buffers[key] = before
    try:
        yield
    finally:
        for (layer, key, _), value in zip(buffers, current, strict=True):
            layer._buffers[key] = value
