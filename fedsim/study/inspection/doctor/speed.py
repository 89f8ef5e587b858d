"""Time FedAvg with the default CNN and random images on one device, in fedsim and in a plain PyTorch loop."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import numpy as np
import numpy.typing as npt

CLIENTS = 10
STEPS = 4
BATCH_SIZE = 10
CLASSES = 10
SHAPE = (1, 28, 28)
LR = 0.05
ROUNDS = 7
"""The first rounds warm up, so the median counts."""


@dataclass(frozen=True)
class Speed:
    """The seconds of a round."""

    fedsim_s: float
    plain_s: float
    graphs_s: float | None = None

    def __str__(self) -> str:
        graphs = "" if self.graphs_s is None else f" {1000 * self.graphs_s:,.1f} ms with `client.kernel: graphs`,"
        return (
            f"a round of a CNN takes {1000 * self.fedsim_s:,.1f} ms,{graphs} and {1000 * self.plain_s:,.1f} ms in a "
            f"plain PyTorch loop ({CLIENTS} clients, {STEPS} steps of {BATCH_SIZE} images of 28x28, one process)"
        )


def measure_speed(device: str) -> Speed:
    """Time both on `cpu` or `cuda`, each with its default settings and one thread."""
    random = np.random.default_rng(0)
    x = random.random((CLIENTS * STEPS * BATCH_SIZE, *SHAPE), np.float32)
    y = random.integers(CLASSES, size=len(x))
    # The run comes first, because it limits this process to one thread.
    default = _time_fedsim(x, y, device, "auto")
    graphs = _time_fedsim(x, y, device, "graphs") if device == "cuda" else None
    return Speed(default, _time_plain_loop(x, y, device), graphs)


def _time_fedsim(x: npt.NDArray[np.float32], y: npt.NDArray[np.int64], device: str, kernel: str) -> float:
    from fedsim.engine.run.run import execute_run
    from fedsim.scenario import from_dict

    scenario = {
        "name": "doctor",
        "rounds": ROUNDS,
        "data": {"dataset": "npz", "path": "images.npz", "clients": CLIENTS, "partition": {"kind": "iid"}},
        "model": {"name": "cnn"},
        "client": {"local_steps": STEPS, "batch_size": BATCH_SIZE, "lr": LR, "kernel": kernel},
        "evaluate": {"every": ROUNDS},
        "engine": {"kind": "serial", "device": device},
    }
    with TemporaryDirectory(prefix="fedsim-doctor-") as folder:
        np.savez(Path(folder, "images.npz"), x=x, y=y, x_test=1 - x[:BATCH_SIZE], y_test=y[:BATCH_SIZE])
        run = execute_run(from_dict(scenario, folder=folder), out=Path(folder, "run"))
    return float(run.summary["timing"]["round_s_median"])


def _time_plain_loop(x: npt.NDArray[np.float32], y: npt.NDArray[np.int64], device: str) -> float:
    import torch

    from fedsim.models.cnn import Cnn

    images = torch.from_numpy(x).to(device).view(CLIENTS, STEPS, BATCH_SIZE, *SHAPE)
    labels = torch.from_numpy(y).to(device).view(CLIENTS, STEPS, BATCH_SIZE)
    module = Cnn().build_module(SHAPE, CLASSES).to(device)
    optimizer = torch.optim.SGD(module.parameters(), lr=LR)
    model = {name: value.clone() for name, value in module.state_dict().items()}
    seconds = []
    for _ in range(ROUNDS):
        began = perf_counter()
        mean = {name: torch.zeros_like(value) for name, value in model.items()}
        for client in range(CLIENTS):
            module.load_state_dict(model)
            for batch, targets in zip(images[client], labels[client], strict=True):
                optimizer.zero_grad()
                torch.autograd.backward(torch.nn.functional.cross_entropy(module(batch), targets))
                optimizer.step()
            for name, value in module.state_dict().items():
                mean[name].add_(value, alpha=1 / CLIENTS)
        model = mean
        if device == "cuda":
            torch.cuda.synchronize()
        seconds.append(perf_counter() - began)
    return median(seconds[1:])
