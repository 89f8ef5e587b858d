"""A frozen base model with a trainable low-rank adapter (LoRA: Hu et al. 2022)."""

import math

import torch
from torch import nn


class Adapted(nn.Module):
    """A frozen MLP plus a low-rank adapter. The adapter starts at zero, so training starts from the frozen model."""

    def __init__(self, input_shape, num_classes, width: int = 64, rank: int = 4):
        super().__init__()
        features = math.prod(input_shape)
        self.base = nn.Sequential(nn.Linear(features, width), nn.ReLU()).requires_grad_(False)
        self.head = nn.Linear(width, num_classes).requires_grad_(False)
        self.down = nn.Linear(width, rank, bias=False)
        self.up = nn.Linear(rank, num_classes, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        """Return the class logits, with shape (batch, classes)."""
        h = self.base(torch.flatten(x, 1))
        return self.head(h) + self.up(self.down(h))
