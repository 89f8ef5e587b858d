"""Play a recorded lattice through a real study, at a few milliseconds for each run.

Every example is a number in (0, 1), and the model is right where that lies below its one parameter. So the parameter is
its accuracy, and the rule sets it to what a recorded run reached with the same rates.
"""

from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import torch

from benchmarks.auto_replay import load_momentum_lattices
from benchmarks.tuning_replay import CHANCE, CIFAR, LATE, NUM_TRIAL_SEEDS, TEST, load_lattices
from fedsim.core import Rule
from fedsim.study.tuning.planning import TUNING_SEED_OFFSET

START = 0.05


class Threshold(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.accuracy = torch.nn.Parameter(torch.tensor([CHANCE]))

    def forward(self, x):
        return torch.cat([x, self.accuracy.expand_as(x)], 1)


def get_lattice(method):
    if method == "flat":
        return SimpleNamespace(read=lambda _: np.full((14, 2), 0.25))
    if method in load_momentum_lattices():
        return load_momentum_lattices()[method]
    return next(one for one in load_lattices() if (one.part, one.method) == (CIFAR, method))


@dataclass(frozen=True, kw_only=True)
class Replay(Rule):
    """`shift` moves the lattice under the starting rates."""

    method: str = "fedavg"
    shift: tuple[int, ...] = (0, 0)

    def start(self, params, population):
        rates = population.local_training.lr / START * 2.0 ** self.shift[0], self.server_lr * 2.0 ** self.shift[1]
        if self.server_optimizer is not None:
            rates += (self.server_optimizer.momentum,)
        runs = get_lattice(self.method).read(rates)
        if population.seed >= TUNING_SEED_OFFSET:
            accuracy = runs[population.seed - TUNING_SEED_OFFSET, LATE]
        else:
            accuracy = runs[NUM_TRIAL_SEEDS + population.seed, TEST]
        return (np.float32(accuracy) - params) / self.server_lr

    def ask(self, state, cohort):
        return {}

    def step(self, state, cohort, sums):
        return state, state


def build_scenario(folder, entries, budget):
    """Write the data into a folder, and return a comparison of entries that have the options of `Replay`."""
    x = np.linspace(0, 1, 40_000, dtype="f")[:, None]
    y = (x[:, 0] < 1).astype(int)
    np.savez(folder / "threshold.npz", x=x, y=y, x_test=x[::4] + 1e-5, y_test=y[::4])
    return {
        "name": "replay",
        "seed": 0,
        "rounds": 1,
        "seeds": 10,
        "tune": {"budget": budget},
        "data": {"dataset": "npz", "path": str(folder / "threshold.npz"), "clients": 2},
        "model": {"name": f"{__name__}:Threshold"},
        "client": {"local_steps": 1, "batch_size": 1, "lr": START},
        "evaluate": {"update_variance": False},
        "engine": {"kind": "serial", "nodes": 1},
        "compare": [
            {"name": name, "strategy": {"name": f"{__name__}:Replay", **options}} for name, options in entries.items()
        ],
    }
