"""Time the kernel `convolution` against its fallback, on five usual networks that the native kernel refuses.

    python -m benchmarks.convolution_kernel

A round trains 10 clients for 3 steps of 32 examples with plain SGD. Each figure is the median CPU time of seven
alternating turns. The kernel is worth keeping if the geometric mean of its speeds in training is at least 1.2.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from unittest import mock

import numpy as np
from torch import nn

from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels import kernel_selection
from fedsim.clients.training import Trainer
from fedsim.core import Examples, LocalTrainingConfig
from fedsim.core.contracts import Parameters
from fedsim.data import Partitioned
from tests.clients.test_own_modules import Written

GRAY, COLOR = (1, 28, 28), (3, 32, 32)


def pooled(channels: int, filters: int, size: int, padding: int, *middle: nn.Module) -> list[nn.Module]:
    return [nn.Conv2d(channels, filters, size, padding=padding), *middle, nn.MaxPool2d(2)]


def head(act: Callable[[], nn.Module], *sizes: int) -> list[nn.Module]:
    hidden = [layer for a, b in pairwise(sizes) for layer in (nn.Linear(a, b), act())]
    return [nn.Flatten(), *hidden, nn.Linear(sizes[-1], 10)]


def lenet() -> list[nn.Module]:
    act = nn.LeakyReLU
    return [*pooled(1, 6, 5, 2, act()), *pooled(6, 16, 5, 0, act()), *head(act, 400, 120, 84)]


def mcmahan() -> list[nn.Module]:
    return [*pooled(1, 32, 5, 2, nn.ELU()), *pooled(32, 64, 5, 2, nn.ELU()), *head(nn.ELU, 3136, 512)]


def three_blocks() -> list[nn.Module]:
    blocks = [layer for a, b in ((3, 32), (32, 64), (64, 64)) for layer in pooled(a, b, 3, 1, nn.GELU())]
    return [*blocks, *head(nn.GELU, 1024, 64)]


def normalized() -> list[nn.Module]:
    sizes = (3, 16), (16, 32), (32, 64)
    blocks = [layer for a, b in sizes for layer in pooled(a, b, 3, 1, nn.BatchNorm2d(b), nn.SiLU())]
    return [*blocks, nn.AdaptiveAvgPool2d(1), *head(nn.SiLU, 64)]


def strided() -> list[nn.Module]:
    sizes = (3, 32), (32, 64), (64, 128)
    blocks = [layer for a, b in sizes for layer in (nn.Conv2d(a, b, 4, 2, 1), nn.LeakyReLU(0.2), nn.Dropout(0.3))]
    return [*blocks, *head(nn.ReLU, 2048)]


MODELS = {
    "LeNet-5, leaky ReLU": (lenet, GRAY),
    "McMahan's CNN, ELU": (mcmahan, GRAY),
    "three blocks, GELU": (three_blocks, COLOR),
    "batch normalization, SiLU": (normalized, COLOR),
    "strides and dropout, leaky ReLU": (strided, COLOR),
}


@dataclass
class Side:
    """One kernel's trainer and evaluator."""

    trainer: Trainer
    evaluator: Evaluator
    params: Parameters

    def train(self) -> None:
        for _ in self.trainer.train_lanes(self.params, np.arange(10), 1):
            pass

    def evaluate(self) -> None:
        self.evaluator.evaluate(self.params)


def build(layers: Callable[[], list[nn.Module]], shape: tuple[int, ...]) -> Side:
    stream = np.random.default_rng(0)
    x, y = stream.random((960, *shape), np.float32), stream.integers(0, 10, 960)
    data = Partitioned(x, y, np.arange(960), np.arange(0, 961, 96), 10, Examples(x[:512], y[:512]))
    model = Written(make=lambda *_: nn.Sequential(*layers()))
    trainer = Trainer(model, LocalTrainingConfig(local_steps=3, batch_size=32, lr=0.01), data, 0)
    return Side(trainer, Evaluator(model, data, kernel=trainer.kernel_choice.kernel), trainer.create_initial_model())


def compare(act: Callable[[Side], None], ours: Side, fallback: Side) -> float:
    def measure(side: Side) -> float:
        start = time.process_time()
        act(side)
        return time.process_time() - start

    ratios = [measure(fallback) / measure(ours) for _ in range(8)]
    return statistics.median(ratios[1:])


def main() -> None:
    speeds = []
    for name, (layers, shape) in MODELS.items():
        create = partial(build, layers, shape)
        ours = create()
        with mock.patch.object(kernel_selection, "trace_module_into_layer_sequence", return_value=None):
            fallback = create()
        assert ours.trainer.kernel_choice.kernel == "convolution"
        speeds.append(compare(Side.train, ours, fallback))
        evaluation = compare(Side.evaluate, ours, fallback)
        kernel = fallback.trainer.kernel_choice.kernel
        print(f"{name:32} over {kernel}: training {speeds[-1]:.2f}, evaluation {evaluation:.2f}", flush=True)
    print(f"geometric mean of training: {statistics.geometric_mean(speeds):.2f}")


if __name__ == "__main__":
    main()
