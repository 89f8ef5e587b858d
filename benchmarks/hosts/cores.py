"""Convolutional networks on two cores, against the serial engine on one.

The runs are those of `benchmarks.typical`: 10 of 100 unequal clients per round, with an evaluation after every round.
Both engines run at the same time and take turns round by round. Each round gives one ratio of wall times, and the first
round is left out. The ceiling is the throughput of two serial runs at once, which two cores of one machine often keep
below 2.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from itertools import chain
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean, median
from typing import Any

import numpy as np

import fedsim
from benchmarks.typical import models
from benchmarks.typical.workloads import Workload, build_scenario, draw_cohorts, write_data
from fedsim.core.aggregation_requests import Vector

MCMAHAN = {"name": "cnn", "channels": [32, 64], "kernel": 5, "dense": [512]}
NETWORKS: dict[str, tuple[Any, str, int, int]] = {
    "lenet": (models.LeNet, "gray", 30_000, 25),
    "batchnorm": (models.BatchNormCnn, "gray", 12_000, 17),
    "cnn": ({"name": "cnn"}, "color", 9_000, 17),
    "mcmahan": (MCMAHAN, "gray", 6_000, 11),
    "resnet20": ({"name": "resnet20"}, "color", 3_000, 9),
}
"""The model, the kind and the number of examples, and the rounds."""
SERIAL = {"kind": "serial"}
CONTESTANTS: list[list[dict[str, Any]]] = [[SERIAL], [{"kind": "processes", "hosts": 2}], [SERIAL, SERIAL]]
"""The engines that run at once in each turn."""


def run_in_turns(scenario: dict[str, Any], model: Any, out: str, turns: Connection) -> None:
    """Send each round's seconds, and wait for the next turn. Finally send the model's hash."""
    began = time.perf_counter()

    def pause(*_: Any) -> None:
        nonlocal began
        turns.send(time.perf_counter() - began)
        turns.recv()
        began = time.perf_counter()

    turns.send(fedsim.run(scenario, model=model, out=Path(out) / "run", callbacks=pause).summary["params_sha256"])


def measure(name: str, folder: Path) -> Vector:
    """Return the seconds (rounds, contestants)."""
    model, kind, examples, rounds = NETWORKS[name]
    path = write_data(folder, kind, examples)
    scenario = build_scenario(Workload(models.LeNet, kind, examples), path, draw_cohorts(rounds))
    context, processes = multiprocessing.get_context("spawn"), []

    def start(engine: dict[str, Any]) -> Connection:
        ours, theirs = context.Pipe()
        arguments = scenario | {"engine": engine}, model, tempfile.mkdtemp(dir=folder), theirs
        processes.append(context.Process(target=run_in_turns, args=arguments))
        processes[-1].start()
        theirs.close()
        return ours

    def take_turn(runs: Sequence[Connection]) -> list[Any]:
        for run in runs:
            run.send(None)
        return [run.recv() for run in runs]

    contestants = [[*map(start, engines)] for engines in CONTESTANTS]
    for run in chain(*contestants):
        run.recv()
    seconds = [[mean(take_turn(runs)) for runs in contestants] for _ in range(rounds)]
    assert len(set(take_turn([*chain(*contestants)]))) == 1, "the engines gave different models"
    for process in processes:
        process.join()
    return np.array(seconds[1:])


def report(names: Sequence[str], folder: Path) -> None:
    print("network      two cores over one  ceiling  share of it  ms on one core")
    for name in names:
        one, two, twins = measure(name, folder).T
        print(
            f"{name:12} {median(one / two):18.2f} {median(2 * one / twins):8.2f} {median(twins / two / 2):12.2f} "
            f"{1e3 * median(one):15.0f}",
            flush=True,
        )
