"""Models, losses, metrics and local training as users write them, for the GPU tests."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from fedsim import LocalTrainingResult
from fedsim.core import LinearSum, Rule


def chain():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 10))


def tanh():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, 10))


def activations():
    functions = nn.LayerNorm(16), nn.GELU(), nn.SiLU(), nn.ELU(), nn.LeakyReLU(), nn.ReLU(), nn.Tanh(), nn.Sigmoid()
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), *functions, nn.Linear(16, 10))


def softsign():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Softsign(), nn.Linear(16, 10))


def norm():
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 10))


def dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Dropout(0.3), nn.Linear(16, 10))


def pooled(side: int = 2):
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.AdaptiveAvgPool2d(side), nn.Flatten(), nn.Linear(4 * side * side, 10))


class Table(nn.Module):
    def __init__(self, persistent: bool = True):
        super().__init__()
        self.out = nn.Linear(64, 10)
        self.register_buffer("table", torch.linspace(0, 1, 64), persistent=persistent)

    def forward(self, x):
        return self.out((x.flatten(1) + self.table).tanh())


class Lstm(nn.Module):
    def __init__(self, flatten: bool = False):
        super().__init__()
        self.lstm, self.out, self.flatten = nn.LSTM(8, 8, batch_first=True), nn.Linear(8, 10), flatten

    def forward(self, x):
        if self.flatten:
            self.lstm.flatten_parameters()
        return self.out(self.lstm(x.view(-1, 8, 8))[0][:, -1])


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.out = nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True), nn.Linear(64, 10)

    def forward(self, x):
        return self.out(self.layer(x.view(-1, 8, 8)).flatten(1))


def smooth(output, y):
    return functional.cross_entropy(output, y, reduction="none", label_smoothing=0.1)


class Weighted(nn.CrossEntropyLoss):
    def __init__(self):
        super().__init__(weight=torch.linspace(0.5, 1.5, 10), reduction="none")


WEIGHTS = torch.linspace(0.5, 1.5, 10)


def globally_weighted(output, y):
    return functional.cross_entropy(output, y, WEIGHTS, reduction="none")


def hit(output, y):
    return (output.argmax(1) == y).float()


class Hits:
    def measure(self, output, y):
        return (output.argmax(1) == y).sum(), len(y)

    def value(self, whole):
        return whole[0] / whole[1]


class Proximal:
    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.Adam(module.parameters(), lr=0.01)
        first = [weight.detach().clone() for weight in module.parameters()]
        for x, y in batches:
            loss = functional.cross_entropy(module(x), y) + sum(
                ((w - v) ** 2).sum() for w, v in zip(module.parameters(), first, strict=False)
            )
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        return LocalTrainingResult(module, {"loss": loss.item()}, 1 if state is None else state + 1)


class Keeps:
    def train(self, module, batches, start, round, rng, state):
        kept = state or [torch.zeros_like(weight) for weight in module.parameters()]
        for x, y in batches:
            gradients = torch.autograd.grad(functional.cross_entropy(module(x), y), list(module.parameters()))
            with torch.no_grad():
                for weight, velocity, gradient in zip(module.parameters(), kept, gradients, strict=False):
                    weight -= batches.lr * velocity.mul_(0.5).add_(gradient)
        return LocalTrainingResult(module, {}, kept)


class Scaled:
    """A loss that is no module and holds a tensor."""

    def __init__(self):
        self.weight = torch.linspace(0.5, 1.5, 10)

    def __call__(self, output, y):
        return functional.cross_entropy(output, y, self.weight, reduction="none")


class WeightedHits(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("worth", torch.linspace(0, 1, 10))

    def forward(self, output, y):
        return (output.argmax(1) == y) * self.worth[y]


class TakesAnyGpu:
    def train(self, module, batches, start, round, rng, state):
        device = "cuda" if torch.cuda.is_available() else "cpu"
        return LocalTrainingResult(torch.ones(len(start), device=device) / 1000)


class Hungry:
    def train(self, module, batches, start, round, rng, state):
        return LocalTrainingResult(torch.zeros(1 << 50, device="cuda")[: len(start)])


@dataclass(frozen=True, kw_only=True)
class NumpyRule(Rule):
    def start(self, params, population):
        assert type(params) is np.ndarray
        return population

    def ask(self, state, cohort):
        return {"update": LinearSum(state.weights[cohort.clients])}

    def step(self, state, cohort, sums):
        assert type(sums["update"]) is np.ndarray
        return state, sums["update"] / state.weights[cohort.clients].sum() if len(cohort) else None
