"""The networks of published experiments that the built-in models cannot express."""

from __future__ import annotations

import torch
from torch import Tensor, nn


def flamby_logistic(draw: int = 42) -> nn.Module:
    """Return the logistic regression from which FLamby starts with the seed `draw`."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(draw)
        return nn.Linear(13, 1)


def fedstale_cnn() -> nn.Module:
    """Return the initial model of the logs in FedStale's repository."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(12)
        return nn.Sequential(
            nn.Conv2d(1, 32, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(3136, 128),
            nn.ReLU(),
            nn.Linear(128, 10),
        )


def opacus_cnn() -> nn.Module:
    """Return the network of Opacus's MNIST example, with 26,010 parameters."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 8, 2, padding=3),
        nn.ReLU(),
        nn.MaxPool2d(2, 1),
        nn.Conv2d(16, 32, 4, 2),
        nn.ReLU(),
        nn.MaxPool2d(2, 1),
        nn.Flatten(),
        nn.Linear(512, 32),
        nn.ReLU(),
        nn.Linear(32, 10),
    )


def bucketing_cnn() -> nn.Sequential:
    """Return the network of Karimireddy et al., which has no ReLU after its second convolution."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 3),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3),
        nn.MaxPool2d(2),
        nn.Dropout2d(0.25),
        nn.Flatten(),
        nn.Linear(9216, 128),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(128, 10),
    )


def bucketing_start(draw: int = 0, frozen_masks: bool = False) -> nn.Module:
    """Return the model from which Karimireddy et al. start with the seed `draw`, optionally with their fixed masks."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(draw)
        network = bucketing_cnn()
        if frozen_masks:
            network[4] = FrozenDropout(0.25, (32, 64, 1, 1))
            network[8] = FrozenDropout(0.5, (32, 128))
        return network


class FrozenDropout(nn.Module):
    """Dropout that draws one mask for each place in a batch, and keeps it."""

    mask: Tensor

    def __init__(self, rate: float, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.register_buffer("mask", nn.functional.dropout(torch.ones(shape), rate))

    def forward(self, x: Tensor) -> Tensor:
        if not self.training:
            return x
        return x * self.mask[torch.arange(x.shape[0], device=x.device) % len(self.mask)]


def pfllib_cnn() -> nn.Module:
    """Return the CNN of McMahan et al. without padding, with 582,026 parameters."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(1024, 512),
        nn.ReLU(),
        nn.Linear(512, 10),
    )
