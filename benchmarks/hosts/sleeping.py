"""Rounds of a model that sleeps in proportion to its examples, so that a few cores can stand for many.

100 clients have log-normal sizes, and 32 take part in a round. Apart from `engine.hosts`, all settings are defaults.
The model has dropout, so its clients train one at a time, like those of a large model. A lane would sleep only once.
The ideal is the time that the busiest host would sleep if each client, longest first, went to the least busy host. Each
round gives one ratio, the ideal over the whole round's wall time. The first round is left out.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

import fedsim

CLIENTS, COHORT, ROUNDS, EXAMPLE_S = 100, 32, 8, 2e-3
MODEL = """
import time

import torch
from torch import nn


class Sleeper(nn.Module):
    def __init__(self, seconds: float, unused: int = 0):
        super().__init__()
        self.seconds, self.layer = seconds, nn.Linear(16, 4)
        self.weights = nn.Parameter(torch.zeros(unused + 1))

    def forward(self, x):
        if self.training:
            time.sleep(self.seconds * len(x))
        return self.layer(nn.functional.dropout(x, 0.1, self.training)) + self.weights[0]
"""
STRATEGIES: dict[str, dict[str, Any]] = {
    "FedAvg": {"name": "fedavg"},
    "SCAFFOLD": {"name": "scaffold"},
    "FedStale": {"name": "fedstale", "probabilities": [COHORT / CLIENTS] * CLIENTS},
}


def build_scenario(folder: Path, sizes: np.ndarray, cohorts: Sequence[Sequence[int]], **model: Any) -> dict[str, Any]:
    """Write the model and the data, and return a scenario that evaluates only at its start and its end."""
    generator, total = np.random.default_rng(0), int(sizes.sum())
    x, y = generator.normal(size=(total, 16)).astype(np.float32), generator.integers(4, size=total)
    np.savez(folder / "data.npz", x=x, y=y, client=np.arange(len(sizes)).repeat(sizes), x_test=x[:32], y_test=y[:32])
    (folder / "sleeper.py").write_text(MODEL)
    return {
        "name": "hosts",
        "rounds": len(cohorts),
        "data": {"dataset": "npz", "path": str(folder / "data.npz"), "partition": {"kind": "natural"}},
        "model": {"name": f"{folder / 'sleeper.py'}:Sleeper", **model},
        "client": {"local_epochs": 1, "batch_size": 32},
        "participation": {"kind": "schedule", "cohorts": cohorts},
        "evaluate": {"every": len(cohorts)},
    }


def compute_ideal(sizes: Sequence[int], hosts: int) -> int:
    loads = [0] * hosts
    for size in sorted(sizes, reverse=True):
        loads[loads.index(min(loads))] += size
    return max(loads)


def time_rounds(scenario: dict[str, Any], folder: Path, **overrides: Any) -> tuple[list[float], fedsim.Run]:
    """Return the wall time of each round but the first, and the run."""
    ends: list[float] = []
    out = Path(tempfile.mkdtemp(dir=folder)) / "run"
    run = fedsim.run(scenario, out=out, callbacks=lambda *_: ends.append(time.perf_counter()), **overrides)
    return np.diff(ends[1:]).tolist(), run


def draw_clients(rounds: int) -> tuple[np.ndarray, list[list[int]]]:
    """Return the clients' sizes, and the cohort of each round."""
    generator = np.random.default_rng(1)
    sizes = generator.lognormal(4.5, 0.6, CLIENTS).astype(np.int64) + 1
    cohorts = [sorted(generator.choice(CLIENTS, COHORT, replace=False).tolist()) for _ in range(rounds)]
    return sizes, cohorts


def report(counts: Sequence[int], strategies: Sequence[str], folder: Path, address: str | None) -> None:
    sizes, cohorts = draw_clients(ROUNDS)
    scenario = build_scenario(folder, sizes, cohorts, seconds=EXAMPLE_S)
    engine = {"kind": "processes"} if address is None else {"kind": "ray", "address": address}
    print("strategy  hosts  machines  share of the ideal  speedup  ideal speedup")
    for name in strategies:
        strategy = STRATEGIES[name]
        awake = scenario | {"model": scenario["model"] | {"seconds": 0.0}}
        serial = time_rounds(awake, folder, strategy=strategy, engine={"kind": "serial"})[1]
        for hosts in counts:
            seconds, run = time_rounds(scenario, folder, strategy=strategy, engine=engine | {"hosts": hosts})
            assert run.summary["engine"]["training"].startswith("sequential")
            assert run.summary["params_sha256"] == serial.summary["params_sha256"]
            total = np.array([EXAMPLE_S * sizes[cohort].sum() for cohort in cohorts[1:]])
            ideal = np.array([EXAMPLE_S * compute_ideal(sizes[cohort].tolist(), hosts) for cohort in cohorts[1:]])
            print(
                f"{name:9} {hosts:5} {run.summary['engine']['machines']:9} {median(ideal / seconds):19.2f} "
                f"{median(total / seconds):8.1f} {median(total / ideal):14.1f}",
                flush=True,
            )


def report_on_cluster(part: str, counts: Sequence[int], strategies: Sequence[str]) -> None:
    """Run a part on the first of two machines, which are network namespaces with equally many CPUs for Ray."""
    from tests.cluster.namespaces import PORT, network

    cpus = f"--num-cpus={-(-max(counts) // 2)}"
    with network() as net:
        head = net.head(cpus)
        net.worker("second", cpus)
        command = "-m", "benchmarks.hosts", part, "--address", f"{head.address}:{PORT}", "--hosts", *counts
        if head.start(sys.executable, *command, "--strategies", *strategies, stdout=None).wait():
            sys.exit((net.folder / "log").read_text())
