"""The custom models of the native kernel's benchmark, for color images and 10 classes."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional


def convolve(before: int, after: int, size: int = 3, stride: int = 1, groups: int = 1) -> nn.Module:
    convolution = nn.Conv2d(before, after, size, stride, size // 2, groups=groups, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(after))


def classify(channels: int) -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 10))


class OddChain(nn.Module):
    """A user's chain in which no size fills whole vectors."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = nn.Conv2d(3, 13, 5, padding=1), nn.Conv2d(13, 27, (3, 4)), nn.Conv2d(27, 35, 3, 2, 1)
        self.hidden, self.output = nn.Linear(35 * 6 * 7, 75), nn.Linear(75, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(self.a(x).relu(), 2)
        x = self.c(self.b(x).tanh()).relu()
        return self.output(self.hidden(x.view(x.size(0), -1)).relu())


class OddResidual(nn.Module):
    """A user's residual network in which no size fills whole vectors."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.shortcut = convolve(3, 19), convolve(19, 37, 1, 2)
        self.first = nn.Sequential(convolve(19, 19), nn.ReLU(), convolve(19, 19))
        self.second = nn.Sequential(convolve(19, 37, stride=2), nn.ReLU(), convolve(37, 37))
        self.output = nn.Linear(37, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = self.stem(x).relu()
        x = (x + self.first(x)).relu()
        return self.output((self.shortcut(x) + self.second(x)).relu().mean((2, 3)))


class InvertedResidual(nn.Module):
    """A block of MobileNetV2."""

    def __init__(self, before: int, after: int, expansion: int, stride: int) -> None:
        super().__init__()
        wide = before * expansion
        expand = [convolve(before, wide, 1), nn.ReLU6(inplace=True)] if expansion > 1 else []
        depthwise = convolve(wide, wide, 3, stride, groups=wide)
        self.body = nn.Sequential(*expand, depthwise, nn.ReLU6(inplace=True), convolve(wide, after, 1))
        self.has_shortcut = stride == 1 and before == after

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.body(x)
        return x + y if self.has_shortcut else y


def mobilenet_v2() -> nn.Module:
    """Sandler et al., CVPR 2018, Table 2, without the first two strides, as is usual for 32 by 32 images."""
    stages = (1, 16, 1, 1), (6, 24, 2, 1), (6, 32, 3, 2), (6, 64, 4, 2), (6, 96, 3, 1), (6, 160, 3, 2), (6, 320, 1, 1)
    layers, channels = [convolve(3, 32), nn.ReLU6(inplace=True)], 32
    for expansion, width, count, stride in stages:
        for block in range(count):
            layers.append(InvertedResidual(channels, width, expansion, 1 if block else stride))
            channels = width
    return nn.Sequential(*layers, convolve(channels, 1280, 1), nn.ReLU6(inplace=True), classify(1280))


def preactivate(before: int, after: int, size: int) -> nn.Module:
    convolution = nn.Conv2d(before, after, size, padding=size // 2, bias=False)
    return nn.Sequential(nn.BatchNorm2d(before), nn.ReLU(inplace=True), convolution)


class DenseLayer(nn.Module):
    """A bottleneck layer of a DenseNet."""

    def __init__(self, before: int, growth: int) -> None:
        super().__init__()
        self.body = nn.Sequential(preactivate(before, 4 * growth, 1), preactivate(4 * growth, growth, 3))

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([x, self.body(x)], 1)


def densenet(growth: int = 12, depth: int = 6) -> nn.Module:
    """DenseNet-BC with 40 layers (Huang et al., CVPR 2017)."""
    channels = 2 * growth
    layers: list[nn.Module] = [nn.Conv2d(3, channels, 3, padding=1, bias=False)]
    for block in range(3):
        if block:
            layers += [preactivate(channels, channels // 2, 1), nn.AvgPool2d(2)]
            channels //= 2
        layers += [DenseLayer(channels + k * growth, growth) for k in range(depth)]
        channels += depth * growth
    return nn.Sequential(*layers, nn.BatchNorm2d(channels), nn.ReLU(inplace=True), classify(channels))


class ExcitedResidual(nn.Module):
    """A residual block with squeeze-and-excitation."""

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        stride = after // before
        self.body = nn.Sequential(convolve(before, after, 3, stride), nn.ReLU(inplace=True), convolve(after, after))
        self.gate = nn.Sequential(nn.Linear(after, after // 4), nn.ReLU(), nn.Linear(after // 4, after), nn.Sigmoid())
        self.shortcut = nn.Identity() if stride == 1 else convolve(before, after, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        y = self.body(x)
        gate = self.gate(y.mean((2, 3)))
        return functional.relu(y * gate.view(y.size(0), -1, 1, 1) + self.shortcut(x))


def se_resnet20() -> nn.Module:
    """ResNet-20 with squeeze-and-excitation (Hu et al., CVPR 2018)."""
    widths = [16] * 4 + [32] * 3 + [64] * 3
    blocks = [ExcitedResidual(before, after) for before, after in pairwise(widths)]
    return nn.Sequential(convolve(3, 16), nn.ReLU(inplace=True), *blocks, classify(64))
