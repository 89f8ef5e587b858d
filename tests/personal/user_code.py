"""Custom models, losses and personalization methods for the tests."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

import fedsim
from fedsim.core import PersonalMethod


class Sum(nn.Module):
    """Outputs x (u + v). With x = sqrt(k / 2) and y = x c, the squared error is k/2 (u + v - c)^2."""

    def __init__(self):
        super().__init__()
        self.u, self.v = nn.Parameter(torch.ones(1)), nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return x * (self.u + self.v)


class Net(nn.Module):
    """The head is defined first, so its place in the module does not identify it."""

    def __init__(self, input_shape, num_classes, norm: bool = False, dropout: float = 0.0):
        super().__init__()
        self.head = nn.Linear(6, num_classes)
        layers = [nn.Flatten(), nn.Linear(int(np.prod(input_shape)), 6), nn.BatchNorm1d(6) if norm else nn.Identity()]
        self.body = nn.Sequential(*layers, nn.Tanh(), nn.Dropout(dropout))

    def forward(self, x):
        return self.head(self.body(x))


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.inner, self.again = nn.Linear(64, 10), nn.Linear(10, 10), nn.Linear(10, 10)
        self.again.weight = self.inner.weight

    def forward(self, x):
        return self.again(self.inner(self.first(x.flatten(1))).relu())


class PlainSgd:
    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.SGD(module.parameters(), lr=batches.lr)
        for x, y in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
        return fedsim.LocalTrainingResult(module)


@dataclass(frozen=True, kw_only=True)
class Average(PersonalMethod):
    """Keeps an exponential average of the client's trained models."""

    decay: float = 0.5

    def start(self, params):
        return {"average": params}

    def train(self, lane):
        lane.train()
        assert isinstance(lane.params, np.ndarray)
        lane.state["average"] = self.decay * lane.state["average"] + (1 - self.decay) * lane.params

    def get_evaluation_params(self, params, state):
        assert isinstance(params, np.ndarray)
        return state["average"]


@dataclass(frozen=True, kw_only=True)
class Faulty(PersonalMethod):
    fault: str = ""

    def select_private(self, model):
        return ["nothing"] if self.fault == "name" else []

    def start(self, params):
        return {"v": params[None] if self.fault == "start" else params}

    def train(self, lane):
        if self.fault != "idle":
            lane.train()
        if self.fault == "shape":
            lane.state["v"] = lane.state["v"][0]
        if self.fault == "nan":
            lane.state["v"] *= np.nan
