"""User code for the tests of privacy."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from fedsim.core import ClientHooks, TrainingAdjustments


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(2, 2, bias=False)
        self.head = nn.Linear(2, 3, bias=False)
        with torch.no_grad():
            self.body.weight.copy_(torch.eye(2))
            self.head.weight.copy_(torch.tensor([[1.0, 0.0], [0.0, 1.0], [-1.0, -1.0]]))

    def forward(self, x):
        return self.head(self.body(x))


class Dense(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(4, 3)
        self.head = nn.Linear(3, 3)

    def forward(self, x):
        return self.head(self.body(x).tanh())


class Centering(Dense):
    """Mixes the examples of a batch without any batch norm layer."""

    def forward(self, x):
        return super().forward(x - 0.5 * x.mean(0))


class Normalized(Dense):
    def __init__(self, tracks: bool = True):
        super().__init__()
        self.norm = nn.BatchNorm1d(1, track_running_stats=tracks)

    def forward(self, x):
        return super().forward(self.norm(x[:, None])[:, 0])


class Writing(Dense):
    """Lets the examples change a tensor outside the gradient."""

    def __init__(self, target: str):
        super().__init__()
        self.target = target
        self.register_buffer("total", torch.zeros(4))
        self.table = nn.Embedding(2, 4, max_norm=100.0 if target == "embedding" else None)

    def forward(self, x):
        if self.training and self.target == "buffer":
            self.total += x.mean(0)
        if self.training and self.target == "weight":
            self.body.weight.data += 1e-3 * x.mean(0)
        return super().forward(x + self.total + self.table((x[:, 0] > 0).long()))


def wide(input_shape, num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 3300), nn.LayerNorm(3300), nn.Tanh(), nn.Linear(3300, num_classes))


class Convolution(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3, stride=2)
        self.head = nn.Linear(2, 3)

    def forward(self, x):
        return self.head(self.conv(x).tanh().mean((2, 3)))


class Embedding(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 3)
        self.head = nn.Linear(3, 3)

    def forward(self, x):
        return self.head(self.table(x).mean(1))


@dataclass(frozen=True, kw_only=True)
class Undeclared(ClientHooks):
    def before_upload(self, inputs, vectors):
        return vectors


@dataclass(frozen=True, kw_only=True)
class Declared(Undeclared):
    privacy_kinds = ("dp_sgd", "local", "central")


@dataclass(frozen=True, kw_only=True)
class Inherited(Declared):
    pass


@dataclass(frozen=True, kw_only=True)
class Early(Undeclared):
    privacy_kinds = Declared.privacy_kinds
    hook_order = -1000


@dataclass(frozen=True, kw_only=True)
class ReadingLosses(Undeclared):
    privacy_kinds = Declared.privacy_kinds
    needs_initial_loss = True


@dataclass(frozen=True, kw_only=True)
class Masking(ClientHooks):
    privacy_kinds = Declared.privacy_kinds

    def mask_parameters(self, setup, round, clients):
        return np.arange(setup.layout.size) > clients[:, None]


@dataclass(frozen=True, kw_only=True)
class Remembering(ClientHooks):
    """Lets NaN reach everything that fedsim checks of a hook."""

    privacy_kinds = ("local", "central")

    def declare_state(self, setup):
        return {"size": np.zeros(1, np.float32)}

    def before_training(self, inputs):
        return TrainingAdjustments(shift=0 * inputs.stored["size"])

    def adjust_batch(self, step, x, y):
        return x * x, y

    def adjust_loss(self, step, loss):
        step.report("size", 0 * step.x.square().sum())
        return loss + 0 * step.x.square().sum()

    def adjust_gradient(self, step, gradient):
        return gradient + 0 * step.x.square().sum()

    def after_training(self, inputs, trained):
        return {"size": trained.reports["size"][:, None]}


@dataclass(frozen=True, kw_only=True)
class Failing(ClientHooks):
    privacy_kinds = ("local",)

    def adjust_batch(self, step, x, y):
        if step.round == 3 and step.client == 1:
            raise RuntimeError("an unusual example")
        return x, y
