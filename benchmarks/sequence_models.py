"""The models, the data and the plain loop of `benchmarks.sequences`. This module does not import fedsim."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

CLIENTS, TEST_BATCHES, LR = 3, 5, 0.05


class Recurrent(nn.Module):
    """An optional embedding, recurrent layers, and a linear layer on the last step or on each."""

    def __init__(self, vocabulary: int, layers: nn.RNNBase, classes: int, *, each_step: bool = False) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, layers.input_size) if vocabulary else nn.Identity()
        self.layers = layers
        self.output = nn.Linear(layers.hidden_size, classes)
        self.each_step = each_step

    def forward(self, x: Tensor) -> Tensor:
        states, _ = self.layers(self.embedding(x))
        return self.output(states if self.each_step else states[:, -1])


def leaf_lstm() -> nn.Module:
    return Recurrent(80, nn.LSTM(8, 256, 2, batch_first=True), 80)


def stacked_gru() -> nn.Module:
    return Recurrent(80, nn.GRU(8, 128, 2, batch_first=True), 80)


def small_gru() -> nn.Module:
    return Recurrent(80, nn.GRU(8, 100, batch_first=True), 80, each_step=True)


def sensor_lstm() -> nn.Module:
    return Recurrent(0, nn.LSTM(9, 64, batch_first=True), 6)


def word_lstm() -> nn.Module:
    return Recurrent(32_000, nn.LSTM(32, 32, batch_first=True), 4)


def sensor_cnn() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv1d(9, 32, 9), nn.ReLU(), nn.MaxPool1d(2)),
        *(nn.Conv1d(32, 64, 9), nn.ReLU(), nn.MaxPool1d(2)),
        *(nn.Flatten(), nn.Linear(64 * 26, 128), nn.ReLU(), nn.Linear(128, 6)),
    )


@dataclass(frozen=True)
class Workload:
    """A model, its batch size, and the shape of an example. The data has a `layout` or a `vocabulary`."""

    model: Callable[[], nn.Module]
    batch: int
    shape: tuple[int, ...]
    classes: int
    vocabulary: int = 0
    layout: str | None = None
    each_step: bool = False


WORKLOADS = {
    "leaf-lstm": Workload(leaf_lstm, 10, (80,), 80, vocabulary=80),
    "stacked-gru": Workload(stacked_gru, 64, (80,), 80, vocabulary=80),
    "small-gru": Workload(small_gru, 16, (80,), 80, vocabulary=80, each_step=True),
    "sensor-lstm": Workload(sensor_lstm, 32, (128, 9), 6, layout="series"),
    "word-lstm": Workload(word_lstm, 10, (200,), 4, vocabulary=32_000),
    "sensor-cnn": Workload(sensor_cnn, 32, (9, 128), 6, layout="series_channels_first"),
}


def draw_data(work: Workload, steps: int) -> dict[str, Any]:
    rng = np.random.default_rng(0)
    trained = CLIENTS * steps * work.batch
    shape = trained + TEST_BATCHES * work.batch, *work.shape
    x = rng.integers(work.vocabulary, size=shape) if work.vocabulary else rng.standard_normal(shape, np.float32)
    y = rng.integers(work.classes, size=shape) if work.each_step else np.arange(len(x)) % work.classes
    client = np.arange(trained) // (steps * work.batch)
    return {"x": x[:trained], "y": y[:trained], "client": client, "x_test": x[trained:], "y_test": y[trained:]}


def run_plain_round(model: nn.Module, data: Mapping[str, Tensor], batch: int) -> tuple[float, float]:
    """Train the model for one round, and return its test loss and accuracy."""
    start = {name: value.clone() for name, value in model.state_dict().items()}
    mean = {name: torch.zeros_like(value) for name, value in start.items()}
    model.train()
    for x, y in zip(data["x"].chunk(CLIENTS), data["y"].chunk(CLIENTS), strict=True):
        model.load_state_dict(start)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR)
        for rows in torch.randperm(len(x)).split(batch):
            optimizer.zero_grad()
            functional.cross_entropy(model(x[rows]).flatten(0, -2), y[rows].flatten()).backward()
            optimizer.step()
        for name, value in model.state_dict().items():
            mean[name].add_(value, alpha=1 / CLIENTS)
    model.load_state_dict(mean)
    with torch.no_grad():
        output = model.eval()(data["x_test"]).flatten(0, -2)
    labels = data["y_test"].flatten()
    return functional.cross_entropy(output, labels).item(), (output.argmax(1) == labels).float().mean().item()


class PlainLoops:
    """Two models, of which one trains with denormal numbers flushed to zero."""

    def __init__(self, work: Workload, steps: int) -> None:
        self.batch = work.batch
        self.data = {name: torch.from_numpy(array) for name, array in draw_data(work, steps).items()}
        torch.manual_seed(0)
        self.models = {flushes: work.model() for flushes in (False, True)}
        # The first call imports the optimizer and prepares PyTorch's kernels.
        few = {name: array[: CLIENTS * work.batch] for name, array in self.data.items()}
        run_plain_round(work.model(), few, work.batch)

    def run_round(self, flushes: bool) -> None:
        torch.set_flush_denormal(flushes)
        run_plain_round(self.models[flushes], self.data, self.batch)
        torch.set_flush_denormal(False)
