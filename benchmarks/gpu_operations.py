"""Count the device operations that lanes save for networks with BatchNorm or dropout, on the simulated CUDA device.

    python tests/gpu/simulated_cuda.py python -m benchmarks.gpu_operations [--clients 3 10 25]

Clients of unequal size train together for one epoch, with batches of 32, momentum and weight decay. A small network's
time on a GPU is mostly the cost of launching its operations. The counts leave out views and transfers.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
from torch import nn

from benchmarks.typical.models import BatchNormCnn, DropoutCnn
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.data import Partitioned
from fedsim.models import Model
from fedsim.models.config import CustomModel
from fedsim.models.mlp_dropout import MlpDropout
from tests.gpu import simulated_cuda

WORK = LocalTrainingConfig(batch_size=32, local_epochs=1, lr=0.01, momentum=0.9, weight_decay=5e-4)


@dataclass(frozen=True, kw_only=True)
class Network(CustomModel):
    """A module class as a model."""

    name: Literal["network"] = "network"
    kind: type[nn.Module]

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        return self.kind()


MODELS = {
    "CNN with BatchNorm": Network(kind=BatchNormCnn),
    "CNN with dropout": Network(kind=DropoutCnn),
    "MLP with dropout": MlpDropout(),
}


def create_data(clients: int) -> Partitioned:
    rng = np.random.default_rng(0)
    offsets = np.cumsum([0, *rng.integers(33, 129, clients)])
    x, y = rng.random((offsets[-1], 1, 28, 28), np.float32), rng.integers(10, size=offsets[-1])
    return Partitioned(x, y, np.arange(len(y)), offsets, 10, None)


def count_operations(model: Model, work: LocalTrainingConfig, data: Partitioned, cohorts: list[int]) -> list[int]:
    trainer, counts = Trainer(model, work, data, seed=0, device="cuda"), []
    start = trainer.create_initial_model()
    for clients in cohorts:
        simulated_cuda.reset()
        list(trainer.train_lanes(start, np.arange(clients), 1))
        counts.append(simulated_cuda.counts()["ops"])
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, nargs="+", default=[3, 10, 25], help="the numbers of clients in a lane")
    cohorts = parser.parse_args().clients
    if not simulated_cuda.installed():
        parser.error("start this command through tests/gpu/simulated_cuda.py")
    data = create_data(max(cohorts))
    print("| model | clients | operations, one client at a time | in a lane | ratio |\n|---|--:|--:|--:|--:|")
    for name, model in MODELS.items():
        alone, together = (count_operations(model, work, data, cohorts) for work in (replace(WORK, lane=1), WORK))
        for clients, plain, lane in zip(cohorts, alone, together, strict=True):
            print(f"| {name} | {clients} | {plain:,} | {lane:,} | {plain / lane:.1f} |", flush=True)


if __name__ == "__main__":
    main()
