"""The data and scenarios of the native kernel's benchmark."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import functional


@dataclass(frozen=True)
class Workload:
    """`cohort` of `clients` with `examples` each train in a round, and `evaluated` examples are tested."""

    title: str
    model: dict[str, Any]
    shape: tuple[int, int, int]
    client: dict[str, Any]
    clients: int
    examples: int
    cohort: int
    evaluated: int
    sections: dict[str, Any] = field(default_factory=dict)

    def write_scenario(self, folder: Path, rounds: int) -> dict[str, Any]:
        """Write a learnable dataset, and return the scenario that reads it."""
        count, rng, (channels, height, width) = self.clients * self.examples, np.random.default_rng(0), self.shape
        y = rng.integers(10, size=count + self.evaluated)
        patterns = rng.integers(128, size=(10, channels, height, width), dtype=np.uint8).repeat(4, 2).repeat(4, 3)
        x = patterns[y, :, :height, :width] + rng.integers(128, size=(len(y), *self.shape), dtype=np.uint8)
        path, owners = folder / "data.npz", np.arange(count) % self.clients
        np.savez(path, x=x[:count], y=y[:count], client=owners, x_test=x[count:], y_test=y[count:])
        return {
            "name": "native",
            "rounds": rounds,
            "data": {"dataset": "npz", "path": str(path), "partition": {"kind": "natural"}, "divide_by": 255},
            "model": self.model,
            "client": {"lr": 0.01} | self.client,
            "participation": {"kind": "uniform", "size": self.cohort},
            "strategy": {"name": "fedavg"},
            "evaluate": {"every": 1},
            "engine": {"kind": "serial"},
        } | self.sections


MODELS = "benchmarks.native.models:"
COLOR, GRAY, ODD = (3, 32, 32), (1, 28, 28), (3, 29, 35)
CNN, MLP = {"name": "cnn", "channels": [32, 64]}, {"name": "mlp", "hidden": [200, 200]}
FEDAU = {"local_steps": 5, "batch_size": 16, "augment": ["crop_mean", "flip"], "drop_last": True, "carry_batches": True}
FEDSTALE = {"name": "fedstale", "beta": 0.5, "probabilities": "estimated", "weights": "examples"}
MOMENTUM = {"batch_size": 32, "momentum": 0.9}
# fmt: off
WORKLOADS = {
    "lenet": Workload(
        "LeNet-5 on color images", {"name": "lenet"}, COLOR,
        {"local_epochs": 5, "batch_size": 64, "weight_decay": 1e-4}, 10, 200, 3, 600, {"strategy": {"name": "fedvarp"}},
    ),
    "fedau": Workload(
        "FedAU's CNN with crop and flip", {"name": "cnn", "init": "kaiming_hidden"}, COLOR,
        FEDAU, 50, 96, 25, 100, {"strategy": {"name": "fedau", "cutoff": 50}},
    ),
    "fedstale": Workload(
        "FedStale's CNN", CNN | {"dense": [128], "init": "torch"}, GRAY,
        {"batch_size": 128, "weight_decay": 5e-4, "drop_last": True}, 8, 400, 3, 42, {"strategy": FEDSTALE},
    ),
    "mcmahan": Workload(
        "McMahan's CNN", CNN | {"kernel": 5, "dense": [512]}, GRAY, {"batch_size": 10}, 4, 600, 1, 1000,
    ),
    "resnet20": Workload("`resnet20`", {"name": "resnet20"}, COLOR, MOMENTUM, 4, 96, 1, 8),
    "mlp10": Workload("MLP, batches of 10", MLP, GRAY, {"batch_size": 10}, 20, 600, 10, 10_000),
    "mlp32": Workload("MLP, batches of 32", MLP, GRAY, MOMENTUM, 20, 600, 10, 10_000),
    "chain": Workload("A chain with odd sizes", {"name": MODELS + "OddChain"}, ODD, MOMENTUM, 10, 150, 5, 300),
    "residual": Workload(
        "A residual network with odd sizes", {"name": MODELS + "OddResidual"}, ODD, MOMENTUM, 4, 150, 2, 100,
    ),
    "mobilenet": Workload("MobileNetV2", {"name": MODELS + "mobilenet_v2"}, COLOR, MOMENTUM, 4, 96, 1, 16),
    "densenet": Workload("DenseNet-BC with 40 layers", {"name": MODELS + "densenet"}, COLOR, MOMENTUM, 4, 96, 1, 16),
    "senet": Workload(
        "ResNet-20 with squeeze-and-excitation", {"name": MODELS + "se_resnet20"}, COLOR, MOMENTUM, 4, 96, 1, 16,
    ),
}
# fmt: on
_LENET = Workload("FedAvg", {"name": "lenet"}, COLOR, {"batch_size": 32}, 6, 320, 4, 200)
_SECTIONS: dict[str, dict[str, Any]] = {
    "FedAvg": {},
    "FedProx": {"strategy": {"name": "fedprox", "proximal_mu": 0.01}},
    "SCAFFOLD": {"strategy": "scaffold"},
    "Adam": {"client": {"optimizer": "adam", "lr": 0.001}},
    "Clipping": {"client": {"clip_norm": 1.0, "lr": 0.01}},
    "DP-SGD": {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 1.0}},
    "MOON": {"strategy": "moon"},
    "FedNTD": {"strategy": "fedntd"},
    "FedSAM": {"strategy": "fedsam"},
    "FedRep": {"personal": {"method": "fedrep"}},
    "Ditto": {"personal": {"method": "ditto"}},
    "Gossip": {"strategy": "gossip"},
    "Custom-loss": {"task": {"loss": f"{__name__}:smoothed_loss"}},
}
METHODS = {name.lower(): replace(_LENET, title=name, sections=sections) for name, sections in _SECTIONS.items()}


def smoothed_loss(output: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(output, y, reduction="none", label_smoothing=0.1)
