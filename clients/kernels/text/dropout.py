"""Dropout with cheap random numbers, alone and inside attention."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

_LEVELS = 1 << 16


def drop_out(input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Do what PyTorch's dropout does, with 16 random bits for each value instead of 64. `p` is rounded to them."""
    dropped = round(p * _LEVELS)
    if not training or inplace or not 0 < dropped < _LEVELS:
        return functional.dropout(input, p, training, inplace)
    # The seed comes from PyTorch, which rewinds its own generator to repeat checkpointed activations.
    generator = np.random.SFC64(int(torch.randint(1 << 62, ())))
    count = input.numel()
    is_kept = generator.random_raw(-(-count // 4)).view(np.uint16)[:count] >= dropped
    factors = is_kept.view(np.uint8) * np.float32(_LEVELS / (_LEVELS - dropped))
    return input * torch.from_numpy(factors.reshape(input.shape)).to(input.dtype)


def attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    **options: Any,
) -> Tensor:
    """Do what `scaled_dot_product_attention` does, with `drop_out`. Without dropout, PyTorch has a faster kernel."""
    is_plain = query.dtype == torch.float32 and not torch.is_autocast_enabled("cpu") and not any(options.values())
    if not dropout_p or not is_plain or not _lets_every_token_attend(attn_mask, is_causal):
        return functional.scaled_dot_product_attention(
            query, key, value, attn_mask, dropout_p, is_causal, scale=scale, **options
        )
    scores = (query @ key.contiguous().mT).mul_(query.shape[-1] ** -0.5 if scale is None else scale)
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool).tril()
    if attn_mask is not None:
        scores += torch.where(attn_mask, 0.0, -torch.inf)
    return drop_out(scores.softmax(-1), dropout_p) @ value


def _lets_every_token_attend(mask: Tensor | None, is_causal: bool) -> bool:
    return mask is None or (not is_causal and mask.dtype == torch.bool and bool(mask.any(-1).all()))
