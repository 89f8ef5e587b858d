"""Small models with the habits of research code."""

from math import prod
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

import fedsim
from tests.native.user_code import SHAPE


class Small(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.conv, self.last = nn.Conv2d(3, 6, 3), nn.Linear(6, num_classes)

    def forward(self, x):
        return self.last(self.conv(x).relu().mean((2, 3)))


class ShapeTests(Small):
    def forward(self, x):
        if x.dim() == 3 or x.shape[1] == 1:
            x = x.expand(-1, 3, -1, -1)
        x = nn.Sequential(nn.ReLU(), nn.MaxPool2d(2))(self.conv(x))
        x = nn.AvgPool2d((int(x.size(2)), x.size(3)))(x)
        return self.last(x.squeeze())


class TestsInEvaluation(Small):
    __test__ = False

    def forward(self, x):
        return super().forward(x if self.training or x.ndim == 4 else x[None])


class ValueTest(Small):
    def forward(self, x):
        if x.max() > 100:
            x = x / 255
        return super().forward(x)


class Centered(Small):
    def forward(self, x):
        return super().forward(x - x.mean(0))


class PausedStatistics(Small):
    def __init__(self, num_classes):
        super().__init__(num_classes)
        self.norm = nn.BatchNorm2d(3)

    def forward(self, x):
        self.norm.track_running_stats = False
        x = self.norm(x)
        self.norm.track_running_stats = True
        return super().forward(x)


class Contrastive(Small):
    def forward(self, x):
        h = self.conv(x).mean((2, 3), keepdim=True).squeeze()
        return h, h.tanh(), self.last(h)


class Result(NamedTuple):
    logits: torch.Tensor


def named_tuple(num_classes):
    class Named(Small):
        def forward(self, x):
            return Result(super().forward(x))

    return Named(num_classes)


def with_batch_statistics(num_classes):
    norm = nn.BatchNorm1d(8, track_running_stats=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(prod(SHAPE), 8, bias=False), norm, nn.Linear(8, num_classes))


class Flat(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.first, self.last = nn.Linear(prod(SHAPE), 8), nn.Linear(8, num_classes)

    def forward(self, x):
        return self.last(self.first(x.flatten(1)).relu())


class Dropping(Flat):
    def forward(self, x):
        return super().forward(functional.dropout(x, 0.5 if self.training else 0.0))


class SwitchingDropout(Flat):
    def train(self, mode=True):
        self.rate = 0.5 if mode else 0.0
        return super().train(mode)

    def forward(self, x):
        return super().forward(functional.dropout(x, self.rate))


class Shifted(Flat):
    def __init__(self, num_classes, in_place):
        super().__init__(num_classes)
        self.position, self.in_place = nn.Parameter(torch.zeros(SHAPE)), in_place

    def forward(self, x):
        return super().forward(x.add_(self.position) if self.in_place else x + self.position)


class Outputs(Flat):
    def __init__(self, num_classes, form):
        super().__init__(num_classes)
        self.form = form

    def forward(self, x):
        h = self.first(x.flatten(1)).relu()
        y = self.last(h)
        match self.form:
            case "tuple":
                return h, y
            case "mapping":
                return {"features": h, "scores": y, "name": "flat"}
            case "twins":
                return y.tanh(), y
            case "named twins":
                return {"a": y.tanh(), "b": y}
        return y


class UnpackingLoop:
    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.SGD(module.parameters(), batches.lr)
        for x, y in batches:
            features, logits = module(x)
            assert features.shape == (len(x), 8)
            optimizer.zero_grad()
            functional.cross_entropy(logits, y).backward()
            optimizer.step()
        return fedsim.LocalTrainingResult(module)


def from_kwargs(**kwargs):
    assert kwargs.pop("logits") == "mine"
    return Outputs(form="tuple", **kwargs)
