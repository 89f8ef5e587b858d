"""Train an MLP with an embedding of 50,000 IDs, beside a plain loop: python -m benchmarks.ids.

A table has 8 numbers and one ID in each row, and 100 clients. In each round, 10 of them take 20 steps of SGD on batches
of 32, and the server averages their models. The embedding has 16 dimensions, and the hidden layer 64 units.

Each measurement has a process of its own, with one thread. A round's time is the CPU time that 30 further rounds add,
so reading the table does not count. The systems run in turn, three times. The plain loop has PyTorch's defaults, and
is also timed with `nn.Embedding(sparse=True)`. Memory is the peak of a whole run of fedsim, including the reading.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd

IDS = 50_000
ROWS = 250_000
CLIENTS = 100
COHORT = 10
STEPS = 20
BATCH = 32
LR = 0.05
NUMBERS = [f"x{column}" for column in range(8)]
SHORT = 2
LONG = 32
TURNS = 3


def _write_table(path: Path, rows: int, ids: int) -> None:
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(rows, len(NUMBERS))), columns=NUMBERS).round(3)
    item = rng.permutation(rows) % ids
    y = (table["x0"] + rng.normal(size=ids)[item]).round(3)
    table.assign(item=item, site=np.arange(rows) % CLIENTS, y=y).to_csv(path, index=False)


def _train_fedsim(path: Path, rounds: int) -> None:
    import fedsim

    scenario = {
        "name": "ids",
        "rounds": rounds,
        "data": {"dataset": "table", "path": path, "label": "y", "client": "site", "ids": "item"},
        "model": {"name": "mlp", "hidden": [64], "embedding": 16},
        "client": {"lr": LR, "local_steps": STEPS, "batch_size": BATCH},
        "participation": {"kind": "uniform", "size": COHORT},
        "evaluate": {"every": LONG},
    }
    with TemporaryDirectory() as folder:
        fedsim.run(scenario, out=Path(folder, "run"))


def _train_plain(path: Path, rounds: int, *, sparse: bool) -> None:
    import torch
    from torch import nn

    torch.set_num_threads(1)
    table = pd.read_csv(path)
    x = torch.tensor(table[NUMBERS].to_numpy(np.float32))
    item = torch.tensor(table["item"].to_numpy())
    y = torch.tensor(table[["y"]].to_numpy(np.float32))
    embedding = nn.Embedding(IDS, 16, sparse=sparse)
    layers = nn.Sequential(nn.Linear(len(NUMBERS) + 16, 64), nn.ReLU(), nn.Linear(64, 1))
    model = nn.ModuleList([embedding, layers])
    state = {name: value.clone() for name, value in model.state_dict().items()}
    for _ in range(rounds):
        mean = {name: torch.zeros_like(value) for name, value in state.items()}
        for client in torch.randperm(CLIENTS)[:COHORT]:
            model.load_state_dict(state)
            optimizer = torch.optim.SGD(model.parameters(), lr=LR)
            for rows in client + CLIENTS * torch.randint(len(x) // CLIENTS, (STEPS, BATCH)):
                optimizer.zero_grad()
                output = layers(torch.cat([x[rows], embedding(item[rows])], 1))
                nn.functional.mse_loss(output, y[rows]).backward()  # type: ignore[no-untyped-call]
                optimizer.step()
            for name, value in model.state_dict().items():
                mean[name].add_(value, alpha=1 / COHORT)
        state = mean


SYSTEMS: dict[str, Callable[[Path, int], None]] = {
    "fedsim": _train_fedsim,
    "plain loop": partial(_train_plain, sparse=False),
    "plain loop, sparse": partial(_train_plain, sparse=True),
}


def _measure_round(system: str, path: Path) -> float:
    seconds = []
    # The first run pays for the imports.
    for rounds in (SHORT, SHORT, LONG):
        start = time.process_time()
        SYSTEMS[system](path, rounds)
        seconds.append(time.process_time() - start)
    return (seconds[2] - seconds[1]) / (LONG - SHORT)


def _measure_memory(system: str, path: Path) -> float:
    SYSTEMS[system](path, SHORT)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _run_process(what: str, system: str, path: Path) -> float:
    command = [sys.executable, "-m", "benchmarks.ids", what, system, str(path)]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    return float(json.loads(output.splitlines()[-1]))


def main(sizes: tuple[int, ...] = (ROWS, 4 * ROWS)) -> None:
    """Print each system's time for a round, and fedsim's memory for tables with these numbers of rows."""
    with TemporaryDirectory() as folder:
        path = Path(folder, "rows.csv")
        _write_table(path, ROWS, IDS)
        turns = np.array([[_run_process("round", system, path) for system in SYSTEMS] for _ in range(TURNS)])
        for system, seconds in zip(SYSTEMS, turns.T, strict=True):
            ratio = np.median(seconds / turns[:, 0])
            print(f"{system:20} {1000 * np.median(seconds):4.0f} ms per round, {ratio:.2f} times fedsim's")
        for rows in sizes:
            for ids in (IDS // 100, IDS):
                _write_table(path, rows, ids)
                print(f"{rows:9,} rows, {ids:6,} IDs: {_run_process('memory', 'fedsim', path):.0f} MiB")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        measure = {"round": _measure_round, "memory": _measure_memory}[sys.argv[1]]
        print(measure(sys.argv[2], Path(sys.argv[3])))
    else:
        main()
