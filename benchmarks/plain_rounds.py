"""The plain loop of `benchmarks.compare`. This module does not import fedsim."""

from __future__ import annotations

import resource
import sys
import time
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn


class Sizes(NamedTuple):
    """A workload's numbers. `examples` is per client."""

    clients: int
    cohort: int
    examples: int
    batch_size: int
    lr: float


class PlainNetwork(nn.Module):
    """The layers of a built-in MLP or CNN, outside fedsim's class."""

    def __init__(self, layers: Iterable[nn.Module]) -> None:
        super().__init__()
        layers = list(layers)
        self.convolutions = nn.ModuleList(layer for layer in layers if isinstance(layer, nn.Conv2d))
        self.dense = nn.ModuleList(layer for layer in layers if isinstance(layer, nn.Linear))

    def forward(self, x: Tensor) -> Tensor:
        for convolution in self.convolutions:
            # Pooling is faster in the channels-last format, and before the ReLU.
            x = nn.functional.max_pool2d(convolution(x).contiguous(memory_format=torch.channels_last), 2).relu()
        x = x.flatten(1)
        for depth, layer in enumerate(self.dense):
            x = layer(x.relu() if depth else x)
        return x


class PlainRounds:
    """FedAvg with one client after another, on one thread, averaged in float64."""

    def __init__(self, module: nn.Module, sizes: Sizes, data: Path, device: str) -> None:
        self.module = module.to(device)
        self.sizes = sizes
        self.data = data
        self.device = device

    def run(self, rounds: int) -> tuple[list[float], int]:
        """Return the end times of the rounds, and the peak memory in bytes."""
        torch.set_num_threads(1)
        module, sizes = self.module, self.sizes
        start = {name: value.clone() for name, value in module.state_dict().items()}
        stream, ends = np.random.default_rng(1), []
        for _ in range(rounds):
            totals = {name: torch.zeros_like(value, dtype=torch.float64) for name, value in start.items()}
            for client in np.sort(stream.choice(sizes.clients, sizes.cohort, replace=False)):
                module.load_state_dict(start)
                train_client(module, sizes, self.data, int(client), stream, self.device)
                for name, value in module.state_dict().items():
                    totals[name] += value
            start = {name: (total / sizes.cohort).float() for name, total in totals.items()}
            if self.device == "cuda":
                torch.cuda.synchronize()
            ends.append(time.time())
        return ends, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def train_client(
    module: nn.Module, sizes: Sizes, data: Path, client: int, stream: np.random.Generator, device: str
) -> None:
    x, y = read_examples(data, device)
    own = client * sizes.examples + torch.from_numpy(stream.permutation(sizes.examples)).to(device)
    optimizer = torch.optim.SGD(module.parameters(), lr=sizes.lr)
    for batch in own.split(sizes.batch_size):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x[batch]), y[batch]).backward()
        optimizer.step()


@cache
def read_examples(data: Path, device: str) -> tuple[Tensor, Tensor]:
    with np.load(data) as file:
        return torch.from_numpy(file["x"]).to(device), torch.from_numpy(file["y"]).to(device)
