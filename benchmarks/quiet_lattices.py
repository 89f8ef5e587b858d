"""Record lattices of rates on runs that are long enough to be quiet, for `benchmarks.tuning_replay`.

    python -m benchmarks.quiet_lattices

The protocol was fixed before any run was recorded:

- There are three tasks with three methods each. The task `HELD_OUT` plays no part in developing a search or a margin.
- Every run trains an MLP for 200 rounds on images of 7 by 7 pixels, with 100 clients and a cosine schedule.
- A lattice has 14 seeds, and both rates at factors of 2 (`POINTS`). Its origin is the default server rate, and the
  client rate that validates best there on a further seed. FedStale's lattice on the first task also has `BETAS`.
- A run outside the lattice ends at chance. A smaller beta than the lattice has scores as its smallest.

It needs `fedsim data get mnist` and `fashion-mnist`, takes about 20 minutes, and continues after an interruption.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.lattice import train_lattice
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.scenario import from_dict
from fedsim.system.files import atomic_write

RECORDS = Path(__file__).with_suffix(".npz")
NUM_SEEDS = 14
PILOT_SEED = 99
POINTS = [(client, server) for client, server in product(range(-6, 5), range(-4, 7)) if -5 <= client + server <= 4]
"""The powers of 2 of the client's and the server's rate."""
BETAS = range(-2, 2)
"""The powers of 2 of FedStale's beta, relative to its default of 0.5."""
UNIT = 10_000
"""Accuracies are stored in parts of this number, and -1 means diverged."""

COMMON = {
    "name": "quiet",
    "rounds": 200,
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_steps": 3, "batch_size": 16, "lr": 1.0, "schedule": {"kind": "cosine", "rounds": 200}},
    "evaluate": {"every": 20},
    "engine": {"kind": "serial", "nodes": 1},
}
UNEQUAL = {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02}
HELD_OUT = "daily"
THREE_KEYS = "unequal: fedstale"
TASKS = {
    "unequal": ("fashion", {"kind": "bernoulli"}, ("fedavg", "fedvarp", "fedstale")),
    "long absences": ("mnist", {"kind": "markov", "activation": 0.02}, ("fedavg", "fedau", "mifa")),
    HELD_OUT: ("fashion", {"kind": "cyclic", "period": 20}, ("fedavg", "fedau", "fedstale")),
}


@cache
def _load_small_images(name: str) -> dict[str, Any]:
    data = from_dict(COMMON | {"data": {"dataset": name, "clients": 1}}).load_data()
    parts = {"train": data.rows(np.array([0]), np.arange(data.num_examples[0])[None]), "test": data.test}
    pooled = {key: part.x.reshape(-1, 7, 4, 7, 4).mean((2, 4)).reshape(-1, 49) for key, part in parts.items()}
    mean = pooled["train"].mean()
    deviation = pooled["train"].std()
    return {key: ((pooled[key] - mean) / deviation, part.y.ravel()) for key, part in parts.items()}


def fashion() -> dict[str, Any]:
    return _load_small_images("fashion-mnist")


def mnist() -> dict[str, Any]:
    return _load_small_images("mnist")


def train(task: str, strategy: dict[str, Any], seed: int, powers: Sequence[tuple[int, int]]) -> Any:
    """Return the accuracies of `train_lattice` for powers of 2 of both rates."""
    dataset, participation, _ = TASKS[task]
    partition = {"kind": "dirichlet", "alpha": 0.1}
    changes = {
        "seed": seed,
        "data": {"dataset": f"benchmarks.quiet_lattices:{dataset}", "clients": 100, "partition": partition},
        "participation": participation | {"probabilities": UNEQUAL},
        "strategy": strategy,
    }
    return train_lattice(from_dict(COMMON | changes), [(2.0**client, 2.0**server) for client, server in powers])


def record(task: str, method: str) -> Any:
    """Return a lattice with the axes seed, beta, point and the columns of `train_lattice`."""
    pilot = range(-9, 3)
    late = train(task, {"name": method}, PILOT_SEED, [(power, 0) for power in pilot])[:, 2]
    origin = pilot[np.nanargmax(late)]
    strategies: list[dict[str, Any]] = [{"name": method}]
    if f"{task}: {method}" == THREE_KEYS:
        strategies = [{"name": method, "beta": 0.5 * 2.0**power} for power in BETAS]
    powers = [(origin + client, server) for client, server in POINTS]
    runs = [[train(task, strategy, seed, powers) for strategy in strategies] for seed in range(NUM_SEEDS)]
    return np.nan_to_num(np.rint(UNIT * np.array(runs)), nan=-1).astype(np.int16)


def main() -> None:
    set_reproducible_numerics()
    torch.set_flush_denormal(True)
    stored = dict(np.load(RECORDS)) if RECORDS.exists() else {}
    for task, (_, _, methods) in TASKS.items():
        for method in methods:
            if (key := f"{task}: {method}") not in stored:
                stored[key] = record(task, method)
                file = BytesIO()
                np.savez_compressed(file, **stored)
                atomic_write(RECORDS, file.getvalue())
                print(key, flush=True)


if __name__ == "__main__":
    main()
