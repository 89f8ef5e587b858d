"""The baseline of the typical runs: federated learning in plain PyTorch."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.typical.workloads import BATCH, BETA, CHECKPOINT_EVERY, CLIENTS, COHORT, DECAY, MOMENTUM, MU, Workload

EVALUATION_BATCH = 512


def crop_and_flip(x: Tensor) -> Tensor:
    """Apply RandomCrop(32, padding=4) and RandomHorizontalFlip to a batch."""
    count, side = len(x), x.shape[-1]
    windows = functional.pad(x, [4] * 4).unfold(2, side, 1).unfold(3, side, 1)
    x = windows[torch.arange(count), :, torch.randint(9, (count,)), torch.randint(9, (count,))]
    return torch.where(torch.rand(count, 1, 1, 1) < 0.5, x.flip(3), x)


class PlainLoop:
    """Federated learning as a careful researcher writes it by hand."""

    def __init__(self, work: Workload, path: Path, folder: Path) -> None:
        arrays = {name: torch.from_numpy(array) for name, array in np.load(path).items()}
        self.x, self.x_test = (arrays[n] if work.data == "text" else arrays[n] / 255 for n in ("x", "x_test"))
        self.y, self.y_test = arrays["y"], arrays["y_test"]
        self.rows = [torch.nonzero(arrays["client"] == client)[:, 0] for client in range(CLIENTS)]
        torch.manual_seed(0)
        self.work, self.folder, self.model = work, folder, work.model()
        self.forward: Callable[[Tensor], Tensor] = self.model
        self.state = {name: value.clone() for name, value in self.model.state_dict().items()}
        self.zeros = {name: torch.zeros_like(value) for name, value in self.model.named_parameters()}
        self.mean = {name: value.clone() for name, value in self.zeros.items()}  # SCAFFOLD's c, or FedStale's H.
        self.memory: dict[int, dict[str, Tensor]] = {}
        self.evaluation_s = 0.0
        self.evaluate(0)

    def compile(self, cohorts: list[list[int]]) -> float:
        """Compile the model for the batch sizes of these rounds, and return the wall seconds."""
        began = time.perf_counter()
        os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(self.folder / "compiled")
        self.forward = torch.compile(self.model)
        self.model.train()
        sizes = {len(batch) for cohort in cohorts for client in cohort for batch in self.rows[client].split(BATCH)}
        for size in sorted(sizes, reverse=True):
            functional.cross_entropy(self.forward(self.x[:size].clone()), self.y[:size]).backward()
        self.evaluate(0)
        return time.perf_counter() - began

    def get_results(self) -> tuple[float, float]:
        """Return the last accuracy, and the seconds of all evaluations."""
        return self.accuracy, self.evaluation_s

    def train_client(self, client: int) -> int:
        work, model, rows = self.work, self.model, self.rows[client]
        model.load_state_dict(self.state)
        model.train()
        named = dict(model.named_parameters())
        options = {} if work.adam else {"momentum": MOMENTUM}
        kind = torch.optim.Adam if work.adam else torch.optim.SGD
        optimizer = kind(named.values(), lr=work.lr, weight_decay=DECAY, **options)
        if work.strategy == "scaffold":
            shift = {name: self.mean[name] - own for name, own in self.memory.get(client, self.zeros).items()}
        batches = rows[torch.randperm(len(rows))].split(BATCH)
        for batch in batches:
            x = crop_and_flip(self.x[batch]) if work.augment else self.x[batch]
            optimizer.zero_grad()
            functional.cross_entropy(self.forward(x), self.y[batch]).backward()
            if work.strategy == "fedprox":
                for name, weight in named.items():
                    weight.grad.add_(weight.detach() - self.state[name], alpha=MU)
            elif work.strategy == "scaffold":
                for name, weight in named.items():
                    weight.grad.add_(shift[name])
            optimizer.step()
        return len(batches)

    def run_round(self, number: int, cohort: list[int]) -> None:
        strategy, everyone = self.work.strategy, len(self.y)
        present = sum(len(self.rows[client]) for client in cohort)
        update = {name: torch.zeros_like(value, dtype=torch.float32) for name, value in self.state.items()}
        mean = self.mean if strategy in ("fedavg", "fedprox") else {n: v.clone() for n, v in self.mean.items()}
        for client in cohort:
            steps, size, old = self.train_client(client), len(self.rows[client]), self.memory.get(client, self.zeros)
            delta = {name: value - self.state[name] for name, value in self.model.state_dict().items()}
            for name, value in delta.items():
                if strategy == "fedstale":
                    update[name].add_(value - BETA * old[name], alpha=size / everyone * CLIENTS / COHORT)
                else:
                    update[name].add_(value, alpha=size / present)
            if strategy == "scaffold":
                distance = self.work.lr * sum(1 - MOMENTUM ** (k + 1) for k in range(steps)) / (1 - MOMENTUM)
                delta = {name: old[name] - self.mean[name] - delta[name] / distance for name in old}
            if strategy in ("scaffold", "fedstale"):
                self.memory[client] = delta
                for name in old:
                    mean[name].add_(delta[name] - old[name], alpha=size / everyone)
        for name, value in self.state.items():
            value += (update[name] + BETA * self.mean[name] if strategy == "fedstale" else update[name]).to(value.dtype)
        self.mean = mean
        self.evaluate(number)
        if number % CHECKPOINT_EVERY == 0:
            torch.save((self.state, self.mean, self.memory), self.folder / "checkpoint.pt")

    @torch.no_grad()
    def evaluate(self, number: int) -> None:
        began = time.thread_time()
        self.model.load_state_dict(self.state)
        self.model.eval()
        output = torch.cat([self.forward(x) for x in self.x_test.split(EVALUATION_BATCH)])
        self.accuracy = (output.argmax(1) == self.y_test).float().mean().item()
        with (self.folder / "plain.csv").open("a") as file:
            print(number, functional.cross_entropy(output, self.y_test).item(), self.accuracy, sep=",", file=file)
        self.evaluation_s += (time.thread_time() - began) * (number > 0)
