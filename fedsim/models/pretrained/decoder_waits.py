"""Let a decoder of the transformers library train on unpadded texts without waiting for the GPU in each step.

Without a mask or a cache, transformers reads the positions to look for packed texts, which also rules out graphs. A
cache changes at most the rounding, and is the library's default.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from fedsim.models.modules.input_output_hooks import Arguments


def avoid_decoder_waits(module: nn.Module) -> None:
    """Give a module's training steps a cache, unless it is recurrent and would then compute in another way."""
    if not getattr(module, "_is_stateful", False):
        module.register_forward_pre_hook(_ask_for_cache, with_kwargs=True)


def _ask_for_cache(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    if not module.training or kwargs.keys() & {"attention_mask", "position_ids"}:
        return None
    return args, {"use_cache": True} | kwargs
