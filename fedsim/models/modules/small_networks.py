"""The modules of `mlp`, `linear`, `cnn`, `lenet` and `point`. Files of `torch.save` refer to them by name."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from fedsim.models.modules.pooling import pool_and_relu


class MlpModule(nn.Module):
    """Linear layers with ReLU between them. `widths` includes the inputs and the outputs."""

    def __init__(self, widths: Sequence[int]) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(inputs, outputs) for inputs, outputs in pairwise(widths))

    def forward(self, x: Tensor) -> Tensor:
        h = x.flatten(1)
        for depth, layer in enumerate(self.layers):
            h = layer(h.relu() if depth else h)
        return h


class CnnModule(nn.Module):
    """Pooled convolutions, then dense layers. `channels` and `widths` begin with the inputs of each part."""

    def __init__(self, channels: Sequence[int], side: int, widths: Sequence[int]) -> None:
        super().__init__()
        self.convolutions = nn.ModuleList(
            nn.Conv2d(inputs, outputs, side, padding=side // 2) for inputs, outputs in pairwise(channels)
        )
        self.dense = nn.ModuleList(nn.Linear(inputs, outputs) for inputs, outputs in pairwise(widths))

    def forward(self, x: Tensor) -> Tensor:
        h = x
        for convolution in self.convolutions:
            h = pool_and_relu(convolution(h))
        h = h.flatten(1)
        for depth, layer in enumerate(self.dense):
            # `pool_and_relu` has already applied the first ReLU.
            h = layer(h.relu() if depth else h)
        return h


class LeNetModule(nn.Module):
    """LeNet-5, whose convolutions leave `features` values."""

    def __init__(self, channels: int, padding: int, features: int, num_outputs: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(channels, 6, 5, padding=padding)
        self.conv2 = nn.Conv2d(6, 16, 5)
        self.dense1 = nn.Linear(features, 120)
        self.dense2 = nn.Linear(120, 84)
        self.output = nn.Linear(84, num_outputs)

    def forward(self, x: Tensor) -> Tensor:
        h = pool_and_relu(self.conv1(x))
        h = pool_and_relu(self.conv2(h))
        h = self.dense1(h.flatten(1)).relu()
        logits: Tensor = self.output(self.dense2(h).relu())
        return logits


class PointModule(nn.Module):
    """A vector that outputs its squared distance to each input."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.point = nn.Parameter(torch.zeros(size))

    def forward(self, centers: Tensor) -> Tensor:
        return ((self.point - centers) ** 2).sum(-1)
