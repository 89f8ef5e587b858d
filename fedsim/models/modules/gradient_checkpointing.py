"""Gradient checkpointing: keep only each block's inputs, and recompute its activations in the backward pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core import ScenarioError
from fedsim.models.lora.factors import RESIDUAL_BUFFER_NAME
from fedsim.models.modules import torch_private


def enable_gradient_checkpointing(module: nn.Module) -> None:
    """Turn on gradient checkpointing, so that a module recomputes its activations. Its gradients do not change.

    A Hugging Face model uses the implementation in transformers. Any other module is checkpointed block by block. A
    block is a child of an outermost `nn.ModuleList` or `nn.Sequential`, and must have parameters.

    Raises
    ------
    ScenarioError : the module has no such blocks.
    """
    if not _enable_block_checkpointing(module):
        raise ScenarioError(
            "client.gradient_checkpointing: the model has no blocks to recompute; put its layers into an nn.ModuleList "
            "or an nn.Sequential, or remove this key"
        )


def _enable_block_checkpointing(module: Any) -> bool:
    """Turn on gradient checkpointing in a module and its children. Return whether any block is checkpointed."""
    if getattr(module, "supports_gradient_checkpointing", False):
        # The reentrant form does not work with `torch.autograd.grad`.
        # Newer versions of transformers have renamed the method.
        enable = getattr(module, "activation_checkpointing_enable", None) or module.gradient_checkpointing_enable
        enable({"use_reentrant": False})
        return True
    if torch_private.is_torchscript(module):
        return False
    is_container = isinstance(module, nn.ModuleList | nn.Sequential)
    has_blocks = False
    for child in module.children():
        if is_container and _is_checkpointable_block(child):
            child.forward = MethodType(_forward_with_checkpoint, child)
            has_blocks = True
        else:
            has_blocks |= _enable_block_checkpointing(child)
    return has_blocks


def _is_checkpointable_block(part: nn.Module) -> bool:
    """Return whether a layer can be checkpointed as one block: it has parameters and uses its class's `forward`."""
    is_container = isinstance(part, nn.ModuleList | nn.ModuleDict) or torch_private.is_torchscript(part)
    has_own_blocks = getattr(part, "supports_gradient_checkpointing", False)
    return not (is_container or has_own_blocks or "forward" in vars(part)) and any(True for _ in part.parameters())


def _forward_with_checkpoint(block: nn.Module, *inputs: Any, **options: Any) -> Any:
    from torch.utils.checkpoint import checkpoint  # This takes seconds, because it imports torch._dynamo.

    def forward(*arguments: Any) -> Any:
        return type(block).forward(block, *arguments, **options)

    if not torch.is_grad_enabled():
        return forward(*inputs)
    buffers = [
        (layer, key, value.clone())
        for layer in block.modules()
        for key, value in torch_private.get_buffers(layer).items()
        if value is not None
        and key != RESIDUAL_BUFFER_NAME  # FedEx-LoRA's residual is large, and training never changes it.
    ]
    return checkpoint(
        forward,
        *inputs,
        use_reentrant=False,
        context_fn=lambda: (nullcontext(), _using_buffers_saved_before_forward(buffers)),
    )


@contextmanager
def _using_buffers_saved_before_forward(buffers: list[tuple[nn.Module, str, Tensor]]) -> Iterator[None]:
    """Inside a `with` block, replace a module's buffers with copies that were saved before its forward pass.

    Gradient checkpointing runs the forward pass a second time. Running it on the copies prevents a second update of the
    real buffers, such as BatchNorm statistics.
    """
    current = [torch_private.get_buffers(layer)[key] for layer, key, _ in buffers]
    for layer, key, before in buffers:
        torch_private.get_buffers(layer)[key] = before
    try:
        yield
    finally:
        for (layer, key, _), value in zip(buffers, current, strict=True):
            torch_private.get_buffers(layer)[key] = value
