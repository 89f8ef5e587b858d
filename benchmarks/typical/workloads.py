"""The settings, data and scenarios of the typical runs."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from benchmarks.typical import models, own_models

CLIENTS, COHORT, BATCH, ALPHA = 100, 10, 32, 0.3
MOMENTUM, DECAY, MU, BETA = 0.9, 5e-4, 0.01, 0.5
CHECKPOINT_EVERY, WINDOW = 4, 40


@dataclass(frozen=True)
class Workload:
    """A model with its data and training settings."""

    model: type[nn.Module]
    data: str = "gray"
    examples: int = 20_000
    rounds: int = 6
    strategy: str = "fedavg"
    adam: bool = False
    augment: bool = False

    @property
    def lr(self) -> float:
        return 0.001 if self.adam else 0.01


WORKLOADS = {
    "mlp": Workload(models.Mlp, examples=60_000, rounds=10),
    "mlp-fedprox": Workload(models.Mlp, examples=60_000, strategy="fedprox"),
    "mlp-scaffold": Workload(models.Mlp, examples=60_000, strategy="scaffold"),
    "mlp-fedstale": Workload(models.Mlp, examples=60_000, strategy="fedstale"),
    "mlp-adam": Workload(models.Mlp, examples=60_000, adam=True),
    "mlp-logsoftmax": Workload(models.LogSoftmaxMlp, examples=60_000),
    "lenet": Workload(models.LeNet, rounds=8),
    "lenet-fedprox": Workload(models.LeNet, strategy="fedprox"),
    "lenet-scaffold": Workload(models.LeNet, strategy="scaffold"),
    "lenet-fedstale": Workload(models.LeNet, strategy="fedstale"),
    "lenet-adam": Workload(models.LeNet, adam=True),
    "dropout": Workload(models.DropoutCnn),
    "dropout-scaffold": Workload(models.DropoutCnn, rounds=4, strategy="scaffold"),
    "batchnorm": Workload(models.BatchNormCnn, examples=12_000, rounds=4),
    "batchnorm-flatten": Workload(models.BatchNormCnnFlatten, examples=12_000, rounds=4),
    "augment": Workload(models.ColorLeNet, "color", augment=True),
    "lstm": Workload(models.CharLstm, "text", examples=12_000, rounds=4),
}
EXTRA_WORKLOADS = {"batchnorm-functions": Workload(models.FunctionalBatchNormCnn, examples=12_000, rounds=4)}
"""Variants that the geometric mean leaves out."""
OWN_WORKLOADS = {
    "encoder-vit": Workload(own_models.EncoderViT, "color", 6_400, 4),
    "plain-vit": Workload(own_models.PlainViT, "color", 6_400, 4),
    "mixer": Workload(own_models.Mixer, "color", 6_400, 4),
    "convnext": Workload(own_models.ConvNeXt, "color", 6_400, 4),
    "gpt": Workload(own_models.CharGpt, "text", 6_400, 4),
    "efficientnet": Workload(own_models.EfficientNet, "color", 6_400, 4),
}
"""Models that no fast kernel takes. Each must reach `MIN_OWN_SPEED`."""
MIN_OWN_SPEED = 0.97
ALL_WORKLOADS = WORKLOADS | EXTRA_WORKLOADS | OWN_WORKLOADS


def write_data(folder: Path, kind: str, examples: int) -> Path:
    """Write a learnable synthetic dataset with the client of each example, unless the file exists."""
    path = folder / f"{kind}-{examples}.npz"
    if path.exists():
        return path
    rng, total = np.random.default_rng(0), examples + examples // 6
    y = rng.integers(10, size=total)
    client = np.empty(examples, np.int64)
    for label in range(10):
        rows = np.flatnonzero(y[:examples] == label)
        client[rows] = rng.choice(CLIENTS, len(rows), p=rng.dirichlet(np.full(CLIENTS, ALPHA)))
    client[:CLIENTS] = np.arange(CLIENTS)  # No client is empty.
    if kind == "text":
        x = rng.integers(models.CHARACTERS, size=(total, WINDOW))
        x[:, -1] = 8 * y + x[:, -1] % 8
        y = (x[:, -1] + 1) % models.CHARACTERS
    else:
        channels, side = (1, 7) if kind == "gray" else (3, 8)
        patterns = rng.integers(128, size=(10, channels, side, side), dtype=np.uint8).repeat(4, 2).repeat(4, 3)
        x = patterns[y] + rng.integers(128, size=(total, *patterns.shape[1:]), dtype=np.uint8)
    np.savez(path, x=x[:examples], y=y[:examples], client=client, x_test=x[examples:], y_test=y[examples:])
    return path


def draw_cohorts(rounds: int) -> list[list[int]]:
    rng = np.random.default_rng(1)
    return [sorted(rng.choice(CLIENTS, COHORT, replace=False).tolist()) for _ in range(rounds)]


def build_scenario(work: Workload, path: Path, cohorts: list[list[int]]) -> dict[str, Any]:
    client: dict[str, Any] = {"local_epochs": 1, "batch_size": BATCH, "lr": work.lr, "weight_decay": DECAY}
    client |= {"optimizer": "adam"} if work.adam else {"momentum": MOMENTUM}
    options = {"fedprox": {"proximal_mu": MU}, "fedstale": {"beta": BETA, "probabilities": [0.1] * CLIENTS}}
    data = {"dataset": "npz", "path": str(path), "partition": {"kind": "natural"}}
    return {
        "name": "typical",
        "rounds": len(cohorts),
        "data": data if work.data == "text" else data | {"divide_by": 255},
        "client": client | {"augment": ["crop", "flip"] if work.augment else []},
        "participation": {"kind": "schedule", "cohorts": cohorts},
        "strategy": {"name": work.strategy, "weights": "examples", **options.get(work.strategy, {})},
        "evaluate": {"every": 1},
        "checkpoint": {"every": CHECKPOINT_EVERY},
        "engine": {"kind": "serial"},
    }
