"""The sizes of published federated experiments, on random data of the same shape."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

WARM_UP_ROUNDS = 3
CHARACTERS = 80
GPT2_TOKENS = 50257


@dataclass(frozen=True)
class Workload:
    """A scenario's sections. Each client has `examples` of the dataset `data`, and `rounds` are timed."""

    model: Mapping[str, Any]
    client: Mapping[str, Any]
    strategy: Mapping[str, Any] = field(default_factory=lambda: {"name": "fedavg"})
    data: str = "images"
    clients: int = 100
    examples: int = 500
    cohort: int = 10
    rounds: int = 5

    def shrink(self) -> Workload:
        """Return a workload that the simulated device can run."""
        return replace(self, clients=4, examples=4, cohort=2, rounds=1)

    def write(self, folder: Path) -> Path:
        """Write the data and any pretrained model, unless they are there, and return the data's file."""
        count = self.clients * self.examples
        path = folder / f"{self.data}-{count}.npz"
        if not path.exists():
            x, y = _draw_examples(self.data, count + count // 5)
            np.savez(path, x=x[:count], y=y[:count], x_test=x[count:], y_test=y[count:])
        if self.model["name"] == "huggingface" and not (folder / "gpt2").exists():
            from transformers import GPT2Config, GPT2LMHeadModel

            GPT2LMHeadModel(GPT2Config()).save_pretrained(folder / "gpt2")
        return path

    def build_scenario(self, folder: Path) -> dict[str, Any]:
        data = {"dataset": "npz", "path": str(self.write(folder)), "clients": self.clients}
        if self.data == "images":
            data |= {"divide_by": 255, "normalise": "channel"}
        model = dict(self.model)
        if model["name"] == "huggingface":
            model["path"] = str(folder / "gpt2")
        return {
            "name": "gpu",
            "seed": 1,
            "rounds": WARM_UP_ROUNDS + self.rounds + 1,
            "data": data,
            "model": model,
            "client": dict(self.client),
            "strategy": dict(self.strategy),
            "participation": {"kind": "uniform", "size": self.cohort},
            "evaluate": {"every": 10**6},
            "engine": {"device": "cuda"},
        }


def _draw_examples(data: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    generator = np.random.default_rng(0)
    if data == "images":
        labels = np.arange(count) % 10
        images = generator.integers(0, 200, (count, 3, 32, 32), np.uint8)
        images[np.arange(count), 0, 3 * labels] = 255
        return images, labels
    length, vocabulary = (80, CHARACTERS) if data == "characters" else (64, GPT2_TOKENS)
    tokens = generator.integers(1, vocabulary, (count, length + 1))
    return tokens[:, :-1], tokens[:, 1:]


_LENET = Workload(
    {"name": "lenet", "padded": False, "init": "torch"},
    {"local_steps": 5, "batch_size": 16, "lr": 0.02, "clip_norm": 10, "augment": ["crop", "flip"]},
    rounds=20,
)
_EPOCH = {"local_epochs": 1, "batch_size": 50, "lr": 0.01}
_SMALL_BATCHES = {"local_epochs": 1, "batch_size": 10}
_RESNET = Workload({"name": "resnet18", "norm": "group", "groups": 2}, _EPOCH)
_ADVICE = {"name": "fedstale_recent", "server_optimizer": {"kind": "muon"}}
_TEXT = {"data": "characters", "clients": 500, "examples": 50, "rounds": 10}
WORKLOADS = {
    "lenet": _LENET,
    "lenet-advice": replace(_LENET, strategy=_ADVICE),
    "mlp": Workload({"name": "mlp", "hidden": [200, 200]}, _SMALL_BATCHES | {"lr": 0.01}, rounds=10),
    "cnn-1000": Workload({"name": "cnn"}, _SMALL_BATCHES | {"lr": 0.05}, clients=1000, examples=50, cohort=50),
    "r18": _RESNET,
    "r18-bn": Workload({"name": "resnet18"}, _EPOCH),
    "r18-fedvarp": replace(_RESNET, strategy={"name": "fedvarp"}),
    "r18-fedstale": replace(_RESNET, strategy={"name": "fedstale", "beta": 0.5}),
    "r18-fedau": replace(_RESNET, strategy={"name": "fedau"}),
    "r18-fedadam": replace(_RESNET, strategy={"name": "fedadam"}),
    "r18-advice": replace(_RESNET, strategy=_ADVICE, rounds=12),
    "r18-gossip": replace(_RESNET, strategy={"name": "gossip", "evaluate_nodes": 1}),
    "r18-scaffold": replace(_RESNET, strategy={"name": "scaffold"}),
    "r18-moon": replace(_RESNET, strategy={"name": "moon"}),
    "r20-bn": Workload({"name": "resnet20"}, _EPOCH),
    "mobilenet": Workload({"name": "mobilenet_v2"}, _EPOCH),
    "lstm": Workload(
        {"name": "lstm", "hidden": 256, "layers": 2, "embedding": 8}, _SMALL_BATCHES | {"lr": 0.5}, **_TEXT
    ),
    "transformer": Workload(
        {"name": "transformer-tiny", "width": 256, "layers": 4}, _SMALL_BATCHES | {"lr": 0.05}, **_TEXT
    ),
    "gpt2-lora": Workload(
        {"name": "huggingface", "head": "causal_lm", "lora": {"rank": 8, "targets": ["c_attn"]}},
        {"local_epochs": 1, "batch_size": 4, "lr": 0.01},
        data="tokens",
        clients=20,
        examples=20,
        rounds=3,
    ),
}
WITH_PEERS = ("cnn-1000", "r18", "r20-bn")
