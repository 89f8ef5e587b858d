"""Convolutional modules as users write them. All take images (2, 16, 16)."""

import random

import torch
from torch import nn
from torch.nn import functional


class Tutorial(nn.Module):
    """Functional calls, a `view`, and parameters that are declared in another order than they are used."""

    def __init__(self, num_classes):
        super().__init__()
        self.dense = nn.Linear(28, num_classes)
        self.second = nn.Conv2d(3, 7, 5, padding=1)
        self.first = nn.Conv2d(2, 3, 5)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.first(x)), (2, 2))
        x = functional.relu(functional.max_pool2d(self.second(x), kernel_size=2, stride=2))
        return self.dense(x.view(x.size(0), -1))


class Dropping(nn.Module):
    """Dropout of channels, of pixels and of features, and log-probabilities as the output."""

    def __init__(self, num_classes):
        super().__init__()
        self.first, self.second, self.channels = nn.Conv2d(2, 4, 5), nn.Conv2d(4, 6, 3), nn.Dropout2d()
        self.pixels, self.hidden, self.output = nn.Dropout(0.25), nn.Linear(24, 16), nn.Linear(16, num_classes)

    def forward(self, x):
        x = functional.max_pool2d(self.channels(self.first(x)), 2).relu()
        x = self.pixels(functional.max_pool2d(self.second(x), 2))
        x = functional.dropout(self.hidden(torch.flatten(x, 1)).relu(), training=self.training)
        return functional.log_softmax(self.output(x), dim=1)


def classic(num_classes):
    first = nn.Conv2d(2, 4, 5, padding="same"), nn.Tanh(), nn.AvgPool2d(2)
    second = nn.Conv2d(4, 5, 5, padding=1), nn.Sigmoid(), nn.AvgPool2d(2)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(45, num_classes), nn.LogSoftmax(1))


def unusual(num_classes):
    first = nn.Conv2d(2, 6, (6, 5), padding=(0, 3), bias=False), nn.GELU(), nn.MaxPool2d(2)  # The output has 11 rows.
    second = (
        nn.Conv2d(6, 8, 3, 2, 1, groups=2),
        nn.LeakyReLU(inplace=True),
        nn.AvgPool2d(2),
        nn.MaxPool2d(3, 1, 1),
    )
    return nn.Sequential(*first, *second, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, num_classes, bias=False))


def deep(num_classes):
    first = nn.Conv2d(2, 16, 3, padding=1, dilation=2), nn.ReLU(inplace=True)
    second = nn.Conv2d(16, 12, (3, 2), padding=(1, 0)), nn.Tanh(), nn.MaxPool2d(2)  # The output has 13 columns.
    wide = nn.Conv2d(12, 256, (2, 1), 3), nn.ReLU(), nn.Conv2d(256, 258, 3, padding=1), nn.ReLU()
    return nn.Sequential(*first, *second, *wide, nn.Flatten(), nn.Linear(1032, num_classes))


class Residual(nn.Module):
    def __init__(self, num_classes, width: int = 4):
        super().__init__()
        self.first, self.second = nn.Conv2d(2, width, 4, 4), nn.Conv2d(width, width, 3, padding=1)
        self.norm, self.output = nn.BatchNorm2d(width), nn.Linear(16 * width, num_classes)

    def compute_features(self, x):
        x = self.norm(self.first(x)).relu()
        return x + self.second(x)

    def forward(self, x):
        return self.output(self.compute_features(x).flatten(1))


class Viewing(Residual):
    def forward(self, x):
        return self.output(self.compute_features(x).view(len(x), -1))


class ViewingInEval(Residual):
    def forward(self, x):
        features = self.compute_features(x)
        return self.output(features.flatten(1) if self.training else features.view(len(x), -1))


class Masking(Residual):
    def forward(self, x):
        return self.output(functional.dropout(self.compute_features(x), training=self.training).flatten(1))


class Tossing(Tutorial):
    def forward(self, x):
        return super().forward(x / 2 if self.training and random.random() < 0.01 else x)


class ScalingByBatch(Tutorial):
    def forward(self, x):
        return super().forward(x / x.size(0))


def hooked(num_classes):
    module = Tutorial(num_classes)
    module.first.weight.register_hook(lambda gradient: 2 * gradient)
    return module


def frozen(num_classes):
    module = classic(num_classes)
    module[0].requires_grad_(False)
    return module


class Aliasing(Residual):
    """Writes through a view, which a copy cannot replace."""

    def forward(self, x):
        features = self.compute_features(x)
        features.view(len(x), -1).mul_(2)
        return self.output(features.flatten(1))


class Normalized(nn.Module):
    """Batch normalization with and without pooling and bias, and on features, where a batch of one has no variance."""

    def __init__(self, num_classes):
        super().__init__()
        self.first, self.second = nn.Conv2d(2, 8, 5, padding=2), nn.Conv2d(8, 5, 3, bias=False)
        self.norms = nn.ModuleList([nn.BatchNorm2d(8), nn.BatchNorm2d(5, momentum=None), nn.BatchNorm1d(6, eps=0.1)])
        self.hidden, self.output = nn.Linear(180, 6), nn.Linear(6, num_classes)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.norms[0](self.first(x))), 2)
        x = functional.relu(self.norms[1](self.second(x)))
        return self.output(self.norms[2](self.hidden(x.view(len(x), -1))).relu())


class Functional(nn.Module):
    """A network without layers."""

    def __init__(self, num_classes):
        super().__init__()
        shapes = (6, 2, 3, 3), (6,), (6,), (6,), (num_classes, 6)
        self.weights = nn.ParameterList(torch.randn(shape) for shape in shapes)
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("variance", torch.ones(6))

    def forward(self, x):
        filters, bias, scale, shift, dense = self.weights
        x = functional.conv2d(x, filters, bias, padding="same")
        x = functional.batch_norm(x, self.mean, self.variance, scale, bias=shift, training=self.training, momentum=0.3)
        return functional.linear(functional.max_pool2d(x.relu(), 2, ceil_mode=True).mean((2, 3)), dense)


def normalized_unusually(num_classes):
    """Normalization of the input, after pooling, without parameters, without buffers, untracked, and of sequences."""
    first = nn.BatchNorm2d(2), nn.Conv2d(2, 4, 5), nn.MaxPool2d(2), nn.BatchNorm2d(4, affine=False), nn.Tanh()
    second = nn.Conv2d(4, 7, 2), nn.BatchNorm2d(7, track_running_stats=False), nn.MaxPool2d(2, ceil_mode=True)
    third = nn.Conv2d(7, 3, 1), nn.BatchNorm2d(3), nn.Flatten(2), nn.BatchNorm1d(3)
    third[1].track_running_stats = False
    return nn.Sequential(*first, *second, *third, nn.Flatten(), nn.Linear(27, num_classes))


def normalized_windows(num_classes):
    first = nn.Conv2d(2, 4, 5), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(4, 8, 3, 2, 1), nn.BatchNorm2d(8, affine=False), nn.ReLU6(), nn.Dropout2d(0.25)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(72, num_classes))


class Reusing(nn.Module):
    """Outputs with a second use, which evaluation must neither fold nor overwrite."""

    def __init__(self, num_classes):
        super().__init__()
        self.convolutions = nn.ModuleList(nn.Conv2d(2, 2, 3, padding=1, padding_mode="reflect") for _ in range(3))
        self.norms = nn.ModuleList(nn.BatchNorm2d(2, affine=affine) for affine in (True, True, False))
        self.output = nn.Linear(512, num_classes)

    def forward(self, x):
        x = self.convolutions[0](x)
        x = self.norms[1](self.convolutions[1](x + self.norms[0](x)))
        x = functional.relu6(4 * x.relu() + x)
        return self.output(functional.relu6(self.norms[2](self.convolutions[2](x))).view(x.size(0), -1))
