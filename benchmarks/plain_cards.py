"""The first rounds of two cards in a plain PyTorch loop, to check results that are surprising.

    python -m benchmarks.plain_cards mcmahan    # `mcmahan2017-mnist`, the entry `iid`
    python -m benchmarks.plain_cards fedvarp    # `jhunjhunwala2022-cifar10`, the entry `fedvarp`

fedsim only reads the images. The random draws differ from the cards', so a run compares as another seed would.
Both use the learning rates that the cards chose.
"""

from __future__ import annotations

import argparse

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from fedsim.data import get_catalog


def read(dataset: str) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    arrays = get_catalog()[dataset](clients=1).read_arrays(".")
    if dataset == "cifar10":
        *train_files, test_file = arrays
        arrays = *map(np.concatenate, zip(*train_files, strict=True)), *test_file
    x, y, test_x, test_y = map(torch.tensor, arrays)
    return x / 255, y.long(), test_x / 255, test_y.long()


def train(model: nn.Module, start: Tensor, x: Tensor, y: Tensor, *, epochs: int, batch: int, lr: float) -> Tensor:
    """Return one client's update."""
    vector_to_parameters(start.clone(), model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr)
    for _ in range(epochs):
        for rows in torch.randperm(len(y)).split(batch):
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(x[rows]), y[rows]))
            optimizer.step()
    return parameters_to_vector(model.parameters()).detach() - start


@torch.no_grad()
def report_accuracy(round: int, model: nn.Module, weights: Tensor, x: Tensor, y: Tensor) -> float:
    vector_to_parameters(weights.clone(), model.parameters())
    accuracy = int((torch.cat([model(part).argmax(1) for part in x.split(500)]) == y).sum()) / len(y)
    print(f"round {round}: test accuracy {accuracy:.4f}", flush=True)
    return accuracy


def run_mcmahan() -> None:
    x, y, test_x, test_y = read("mnist")
    layers = nn.Linear(784, 200), nn.Linear(200, 200), nn.Linear(200, 10)
    for layer in layers:
        nn.init.xavier_uniform_(layer.weight)
        nn.init.zeros_(layer.bias)
    model = nn.Sequential(nn.Flatten(), layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
    weights = parameters_to_vector(model.parameters()).detach()
    parts = torch.randperm(len(y)).view(100, -1)
    for round in range(1, 101):
        cohort = parts[torch.randperm(100)[:10]]
        updates = [train(model, weights, x[rows], y[rows], epochs=1, batch=10, lr=0.215) for rows in cohort]
        weights += torch.stack(updates).mean(0)
        if report_accuracy(round, model, weights, test_x, test_y) >= 0.97:
            break


def build_lenet_and_cifar10() -> tuple[nn.Module, Tensor, Tensor, Tensor, Tensor]:
    x, y, test_x, test_y = read("cifar10")
    mean, std = torch.tensor([[0.4914, 0.4822, 0.4465], [0.2023, 0.1994, 0.2010]]).view(2, 3, 1, 1)
    x, test_x = x.sub_(mean).div_(std), test_x.sub_(mean).div_(std)
    model = nn.Sequential(
        *(nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )
    return model, x, y, test_x, test_y


def run_fedvarp() -> None:
    model, x, y, test_x, test_y = build_lenet_and_cifar10()
    weights = parameters_to_vector(model.parameters()).detach()
    parts = y.argsort(stable=True).view(500, -1)[torch.randperm(500)].view(250, -1)
    stored = torch.zeros(250, len(weights))
    for round in range(1, 101):
        cohort = torch.randperm(250)[:5]
        updates = [train(model, weights, x[rows], y[rows], epochs=5, batch=64, lr=0.01) for rows in parts[cohort]]
        weights += stored.mean(0) + (torch.stack(updates) - stored[cohort]).mean(0)
        stored[cohort] = torch.stack(updates)
        if round % 20 == 0:
            report_accuracy(round, model, weights, test_x, test_y)


if __name__ == "__main__":
    experiments = {"mcmahan": run_mcmahan, "fedvarp": run_fedvarp}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("experiment", choices=experiments)
    torch.manual_seed(1)
    experiments[parser.parse_args().experiment]()
