"""Record lattices with the server's momentum as the third key, for `benchmarks.auto_replay`.

    python -m benchmarks.momentum_lattices

The protocol was fixed before any run was recorded:

- A pilot on the seed 99 tried eight tasks, and chose one on which momentum helps and one on which it harms. The task
  `HELD_OUT` was not in the pilot, and plays no part in developing a search or a margin.
- Every run trains the MLP of `benchmarks.quiet_lattices` for 200 rounds on `letter`, with 100 clients. Features that
  are not centered make the problem ill-conditioned.
- A lattice has 14 seeds, and at factors of 2 the client rate, the server rate and the horizon 1 / (1 - momentum). Its
  origin has no momentum, the default server rate, and the client rate that validates best there on the pilot's seed.
- A run outside the lattice ends at chance. Each run is scored by its accuracy and by its loss.

It needs `fedsim data get letter`, takes about ten minutes, and continues after an interruption.
"""

from __future__ import annotations

from collections.abc import Sequence
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.lattice import train_trials
from benchmarks.quiet_lattices import COMMON, NUM_SEEDS, PILOT_SEED, UNEQUAL
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.scenario import from_dict
from fedsim.system.files import atomic_write

RECORDS = Path(__file__).with_suffix(".npz")
POINTS = [
    (client, step - client - horizon, horizon)
    for horizon, client, step in product(range(6), range(-6, 5), range(-5, 6))
]
"""The powers of 2 of the client's rate, the server's rate and the horizon. Their sum is that of the step."""
UNITS = 10_000, 1000
"""Accuracies and losses are stored in parts of these numbers, and -1 means diverged."""
MAX_LOSS = 30
UNTRAINED, LATE, TEST = 0, 2, 3

UNCENTERED = {"mean": [0.0] * 16, "std": [8.0] * 16}
HELPS, HARMS, HELD_OUT = "helps", "harms", "held out"
TASKS = {
    HELPS: (UNCENTERED, {"kind": "uniform", "size": 10}, "fedavg"),
    HARMS: ("channel", {"kind": "bernoulli", "probabilities": UNEQUAL}, "fedstale_recent"),
    HELD_OUT: (UNCENTERED, {"kind": "markov", "probabilities": 0.15, "activation": 0.05}, "fedau"),
}


def train(task: str, seed: int, powers: Sequence[tuple[int, int, int]]) -> Any:
    normalise, participation, method = TASKS[task]
    data = {"dataset": "letter", "clients": 100, "partition": {"kind": "dirichlet", "alpha": 0.1}}
    changes = {"seed": seed, "data": data | {"normalise": normalise}, "participation": participation}
    points = [(2.0**client, 2.0**server, 1 - 2.0**-horizon) for client, server, horizon in powers]
    return train_trials(from_dict(COMMON | changes | {"strategy": method}), points)


def record(task: str) -> Any:
    """Return a lattice with the axes seed, metric, point and the columns UNTRAINED, LATE and TEST."""
    pilot = range(-9, 3)
    late = train(task, PILOT_SEED, [(power, 0, 0) for power in pilot])[0, :, LATE]
    origin = pilot[np.nanargmax(late)]
    powers = [(origin + client, server, horizon) for client, server, horizon in POINTS]
    # Smaller stacks stay in the processor's cache.
    parts = [powers[first : first + 121] for first in range(0, len(powers), 121)]
    runs = np.array([np.hstack([train(task, seed, part) for part in parts]) for seed in range(NUM_SEEDS)])
    scaled = np.minimum(runs[..., [UNTRAINED, LATE, TEST]], MAX_LOSS) * np.reshape(UNITS, (2, 1, 1))
    return np.nan_to_num(np.rint(scaled), nan=-1).astype(np.int16)


def main() -> None:
    set_reproducible_numerics()
    torch.set_flush_denormal(True)
    stored = dict(np.load(RECORDS)) if RECORDS.exists() else {}
    for task in TASKS:
        if task not in stored:
            stored[task] = record(task)
            file = BytesIO()
            np.savez_compressed(file, **stored)
            atomic_write(RECORDS, file.getvalue())
            print(task, flush=True)


if __name__ == "__main__":
    main()
