"""Try a model's backward pass with dropout, because it may repeat the forward pass, as checkpointing does."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.text.parts import TextParts
from fedsim.models.modules import torch_private
from fedsim.models.modules.building import list_trainable_parameters


def can_train_in_parts(module: nn.Module, text: TextParts, x: Tensor, y: Tensor) -> bool:
    """Return whether the parts' backward pass runs, and draws only the random numbers that their forward pass drew."""
    weights = list_trainable_parameters(module)
    with suppress(Exception):
        for part in text.split(x, y, max_tokens=x.numel()):
            with RandomDraws() as forward:
                output = text.run_fast(part)
            with RandomDraws() as backward:
                text.differentiate(part, output.float().mean(), weights)
            if _take_gradients(module) or not backward.draws <= forward.draws:
                return False
        return True
    _take_gradients(module)
    return False


def needs_backward(module: nn.Module, x: Tensor) -> bool:
    """Return whether only `loss.backward()` finds all gradients, as with reentrant checkpointing."""
    with suppress(Exception):
        torch_private.compute_gradients(module(x).float().mean(), list_trainable_parameters(module))
        return _take_gradients(module)
    _take_gradients(module)
    with suppress(Exception):
        module(x).float().mean().backward()
        return _take_gradients(module)
    _take_gradients(module)
    return False


def _take_gradients(module: nn.Module) -> bool:
    """Clear the parameters' `grad`, and return whether any was set."""
    were_set = any(weight.grad is not None for weight in module.parameters())
    module.zero_grad()
    return were_set


class RandomDraws(torch_private.TorchDispatchMode):
    """Records each operation that uses the CPU's generator, with the generator's state before it."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.draws: set[tuple[Any, bytes]] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **(kwargs or {}))
        before = torch.get_rng_state()
        result = func(*args, **(kwargs or {}))
        if not torch.equal(before, torch.get_rng_state()):
            self.draws.add((func, bytes(before.tolist())))
        return result
