"""The network and solver of Tian et al. (github.com/twoentartian/DFL2 at a53ac01, lenet_*_memory.prototxt)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from fedsim.core import ClientHooks


def lenet() -> nn.Module:
    """Return Caffe's LeNet, which has 431,080 parameters and no ReLU after its convolutions."""
    return nn.Sequential(
        nn.Conv2d(1, 20, 5),
        nn.MaxPool2d(2),
        nn.Conv2d(20, 50, 5),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(800, 500),
        nn.ReLU(),
        nn.Linear(500, 10),
    )


@dataclass(frozen=True, kw_only=True)
class Solver(ClientHooks):
    """Caffe's SGD with the policy `inv`, for one step a round. Step t counts from 0, and m is 2 for biases, or else 1.

        v = momentum v + m (1 + gamma t)^-power (gradient + weight_decay w),   w = w - lr v

    Caffe scales the gradient before the momentum, so the client's own `lr` must be constant.
    """

    weight_decay: float = 0.0005
    gamma: float = 0.0001
    power: float = 0.75

    def adjust_gradient(self, step: Any, gradient: Tensor) -> Tensor:
        gradient = gradient.add(step.params, alpha=self.weight_decay)
        gradient *= (1 + self.gamma * (step.round - 1)) ** -self.power
        for name, part in step.split(gradient).items():
            if name.endswith("bias"):
                part.mul_(2)
        return gradient
