"""The modules of `transformer-tiny`. Files of `torch.save` refer to them by name."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import gelu


class Layer(nn.Module):
    """A pre-norm block of attention and two dense layers."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.norm2 = nn.LayerNorm(width)
        self.attention = nn.Linear(width, 3 * width)
        self.mixed = nn.Linear(width, width)
        self.dense1 = nn.Linear(width, 4 * width)
        self.dense2 = nn.Linear(4 * width, width)
        self.heads = heads
        self.head_width = width // heads

    def forward(self, h: Tensor, mask: Tensor) -> Tensor:
        # h (B, T, W); queries, keys and values (B, heads, T, W / heads); scores (B, heads, T, T)
        parts = self.attention(self.norm1(h)).unflatten(2, (3, self.heads, self.head_width))
        query, key, value = parts.permute(2, 0, 3, 1, 4).unbind(0)
        scores = query @ key.mT / self.head_width**0.5
        attended = scores.masked_fill(mask, float("-inf")).softmax(-1) @ value
        h = h + self.mixed(attended.transpose(1, 2).flatten(2))
        out: Tensor = h + self.dense2(gelu(self.dense1(self.norm2(h))))
        return out


class TransformerModule(nn.Module):
    """A causal transformer with a linear layer on all steps or on the last one."""

    def __init__(
        self, *, vocabulary: int, length: int, width: int, heads: int, depth: int, num_outputs: int, all_steps: bool
    ) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.position = nn.Embedding(length, width)
        self.layers = nn.ModuleList(Layer(width, heads) for _ in range(depth))
        self.norm = nn.LayerNorm(width)
        self.output = nn.Linear(width, num_outputs)
        self.length = length
        self.all_steps = all_steps

    def forward(self, x: Tensor) -> Tensor:
        positions = torch.arange(self.length, device=x.device)
        h = self.embedding(x) + self.position(positions)
        for layer in self.layers:
            # A token cannot attend to later tokens.
            h = layer(h, positions > positions[:, None])
        logits: Tensor = self.output(self.norm(h if self.all_steps else h[:, -1]))
        return logits
