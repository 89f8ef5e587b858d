"""Compare step hooks with plain PyTorch loops: `python -m benchmarks.step_hooks [--clients 32] [--repeats 5]`.

Each client takes five steps on batches of 16 random images. It prints the median ratio of the CPU times, and
checks that both give the same updates.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Callable
from functools import partial
from time import process_time
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy, softplus
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.report import publish, table
from fedsim.clients.training import Trainer
from fedsim.core import ClientHooks, LocalTrainingConfig
from fedsim.core.client_hooks import ClientHookInputs, TrainingAdjustments
from fedsim.data import Partitioned
from fedsim.models.cnn import Cnn
from fedsim.models.mlp import Mlp
from fedsim.strategies.hooks.fedsam import FedSAM
from fedsim.strategies.objectives.moon import Moon

STEPS, BATCH, RATE = 5, 16, 0.05
MODELS = {
    "MLP 64-32-10": (Mlp(hidden=(32,)), (64,)),
    "MLP 784-200-10": (Mlp(hidden=(200,)), (784,)),
    "Small CNN": (Cnn(channels=(8, 16), dense=(32,)), (1, 16, 16)),
}


class Flip(ClientHooks):
    """Label flipping."""

    def adjust_batch(self, step: Any, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Reverse the classes."""
        return x, 9 - y


def move(start: np.ndarray, client: int) -> np.ndarray:
    """Return a previous model for MOON."""
    return start * np.float32(1 + 0.1 * np.cos(np.arange(len(start)) + client))


def train_plainly(trainer: Trainer, data: Partitioned, stored: np.ndarray, method: str) -> np.ndarray:
    start, deltas = torch.from_numpy(trainer.create_initial_model()), []
    module: Any = trainer.create_module()
    weights = list(module.parameters())
    vector_to_parameters(start.clone(), weights)
    received, previous, features = copy.deepcopy(module), copy.deepcopy(module), {}
    for name, model in (("local", module), ("global", received), ("previous", previous)):
        head = [layer for layer in model.modules() if isinstance(layer, nn.Linear)][-1]
        head.register_forward_pre_hook(lambda layer, inputs, name=name: features.update({name: inputs[0]}))
    for client in range(data.num_clients):
        vector_to_parameters(start.clone(), weights)
        if method == "Moon":
            vector_to_parameters(torch.from_numpy(stored[client]), previous.parameters())
        optimizer = torch.optim.SGD(weights, lr=RATE)
        examples = data.rows(np.array([client]), np.arange(BATCH)[None])
        x, y = torch.from_numpy(examples.x[0]), torch.from_numpy(examples.y[0])
        for _ in range(STEPS):
            optimizer.zero_grad()
            loss = cross_entropy(module(x), 9 - y if method == "Flip" else y)
            if method == "Moon":
                with torch.no_grad():
                    received(x)
                    previous(x)
                far, near = (cosine_similarity(features["local"], features[name]) for name in ("previous", "global"))
                loss = loss + softplus((far - near) / 0.5).mean()
            loss.backward()
            if method == "FedSAM":
                current = parameters_to_vector(weights).detach()
                gradient = parameters_to_vector(weight.grad for weight in weights)
                vector_to_parameters(current + 0.05 * gradient / gradient.norm(), weights)
                optimizer.zero_grad()
                cross_entropy(module(x), y).backward()
                vector_to_parameters(current, weights)
            optimizer.step()
        deltas.append((parameters_to_vector(weights) - start).detach().numpy())
    return np.stack(deltas)


def train_with_hook(trainer: Trainer, data: Partitioned, stored: np.ndarray, hook: ClientHooks) -> np.ndarray:
    start = trainer.create_initial_model()

    def adjust(clients: np.ndarray) -> TrainingAdjustments:
        previous = dict.fromkeys(hook.stored_vectors, stored[clients])
        inputs = ClientHookInputs(1, start, previous, np.ones(len(clients), bool), {}, {})
        return TrainingAdjustments(step_hooks=((hook, inputs),))

    lanes = trainer.train_lanes(start, np.arange(data.num_clients), 1, build_adjustments=adjust)
    return np.concatenate([lane.deltas.copy() for lane in lanes])


def measure(loops: list[Callable[[], np.ndarray]], repeats: int) -> tuple[np.ndarray, list[np.ndarray]]:
    """Return the times (loops, repeats) and each loop's updates. The loops take turns, after one turn to warm up."""
    updates, times = [train() for train in loops], np.zeros((len(loops), repeats))
    for repeat in range(repeats):
        for k, train in enumerate(loops):
            began = process_time()
            train()
            times[k, repeat] = (process_time() - began) * 1e6 / (len(updates[k]) * STEPS)
    return times, updates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    generator, count = np.random.default_rng(0), options.clients * BATCH
    rows = []
    for name, (model, shape) in MODELS.items():
        x, y = generator.standard_normal((count, *shape), np.float32), generator.integers(0, 10, count)
        data = Partitioned(x, y, np.arange(count), np.arange(0, count + 1, BATCH), 10, None)
        trainer = Trainer(model, LocalTrainingConfig(local_steps=STEPS, batch_size=BATCH, lr=RATE), data, seed=0)
        stored = np.stack([move(trainer.create_initial_model(), client) for client in range(options.clients)])
        rows.append([name])
        for hook in (Flip(), Moon(), FedSAM()):
            method = type(hook).__name__
            loops = [
                partial(train_with_hook, trainer, data, stored, hook),
                partial(train_plainly, trainer, data, stored, method),
            ]
            (ours, plain), (got, wanted) = measure([*loops], options.repeats)
            # Rounding can flip a ReLU of a few clients.
            assert np.median(np.abs(got - wanted).max(axis=1)) < 1e-5, (name, method)
            rows[-1].append(f"{np.median(plain / ours):.2f}")
    publish("Client hooks", table(["Model", "Label flips", "MOON", "FedSAM"], rows), options.save)


if __name__ == "__main__":
    main()
