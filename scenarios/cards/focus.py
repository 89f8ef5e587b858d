"""The data, models and participation of FOCUS's two experiments, computed from their authors' seeds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids
from fedsim.participation.selection_round import SelectionRound
from fedsim.participation.selector import Selector

if TYPE_CHECKING:
    from torch import nn

_ROWS = 500
_DIMENSION = 50
_CLIENTS = 16


def least_squares() -> dict[str, npt.NDArray[Any]]:
    """Return 16 clients' regression data, and a test set whose loss at w is |w - w*|^2 / |w*|^2 for the optimum w*."""
    generator = np.random.RandomState(1234)
    count = _CLIENTS * _ROWS
    lengths = (1 + generator.rand(count, 1)) / 2
    x = lengths * generator.randn(count, _DIMENSION)
    y = x @ generator.randn(_DIMENSION) + 0.1 * generator.randn(count)
    x = x.astype(np.float32)
    y = y.astype(np.float32)
    optimum = np.linalg.lstsq(x.astype(np.float64), y.astype(np.float64), rcond=None)[0]
    x_test = (np.sqrt(_DIMENSION) / np.linalg.norm(optimum) * np.eye(_DIMENSION)).astype(np.float32)
    y_test = (x_test @ optimum).astype(np.float32)
    return {"x": x, "y": y, "client": np.arange(count) % _CLIENTS, "x_test": x_test, "y_test": y_test}


def linear_from_zero() -> nn.Module:
    """Return a linear model without a bias, whose weights are 0."""
    from torch import nn

    layer = nn.Linear(_DIMENSION, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


@dataclass(frozen=True, kw_only=True)
class UnequalChances(Selector):
    """Draw the clients one after the other, with the authors' unequal chances."""

    is_adaptive: ClassVar[bool] = False

    def select(self, state: None, round: SelectionRound) -> Ids:
        chances = np.random.RandomState(5).rand(_CLIENTS) + 0.01
        return round.draw_weighted(round.available, chances[round.available], round.size)


def cifar_cnn() -> nn.Module:
    """Return three pooled convolutions, followed by 500 hidden units."""
    from torch import nn

    layers: list[nn.Module] = []
    for inputs, outputs in (3, 16), (16, 32), (32, 64):
        layers += nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 500), nn.ReLU(), nn.Linear(500, 10))


def balanced_dirichlet(labels: Ids, clients: int) -> Ids:
    """Divide each class by the clients' Dirichlet shares. Then large clients give random examples to small ones."""
    generator = np.random.RandomState(66)
    counts = np.bincount(labels)
    shares = generator.dirichlet(0.05 * counts / len(labels), clients).cumsum(axis=0)
    owners = np.empty(len(labels), np.int64)
    for label, count in enumerate(counts):
        ends = np.floor(shares[:, label] / shares[-1, label] * count).astype(np.int64)
        owners[labels == label] = np.repeat(np.arange(clients), np.diff(ends, prepend=0))
    sizes = np.bincount(np.arange(len(labels)) % clients)
    surplus = [generator.permutation(np.flatnonzero(owners == client))[size:] for client, size in enumerate(sizes)]
    missing = np.maximum(sizes - np.bincount(owners, minlength=clients), 0)
    owners[generator.permutation(np.concatenate(surplus))] = np.repeat(np.arange(clients), missing)
    return owners
