"""Convolutional networks on two cores, against the serial engine on one.

The runs are those of `benchmarks.typical`: 10 of 100 unequal clients per round, with an evaluation after every round.
Both engines run at the same time and take turns round by round. Each round gives one ratio of wall times, and the first
round is left out.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import fedsim
from benchmarks.typical import models
from benchmarks.typical.workloads import Workload, build_scenario, draw_cohorts, write_data

MCMAHAN = {"name": "cnn", "channels": [32, 64], "kernel": 5, "dense": [512]}
NETWORKS: dict[str, tuple[Any, str, int, int]] = {
    "lenet": (models.LeNet, "gray", 60_000, 21),
    "batchnorm": (models.BatchNormCnn, "gray", 20_000, 15),
    "cnn": ({"name": "cnn"}, "color", 12_000, 11),
    "mcmahan": (MCMAHAN, "gray", 12_000, 11),
    "resnet20": ({"name": "resnet20"}, "color", 6_000, 7),
    "resnet18-gn": ({"name": "resnet18-gn"}, "color", 2_400, 5),
}
"""The model, the kind and the number of examples, and the rounds."""
ENGINES = {"kind": "serial"}, {"kind": "processes", "hosts": 2}


def run_in_turns(scenario: dict[str, Any], model: Any, out: str, turns: Connection) -> None:
    """Send each round's seconds, and wait for the next turn. Finally send the model's hash."""
    began = time.perf_counter()

    def pause(*_: Any) -> None:
        nonlocal began
        turns.send(time.perf_counter() - began)
        turns.recv()
        began = time.perf_counter()

    turns.send(fedsim.run(scenario, model=model, out=Path(out) / "run", callbacks=pause).summary["params_sha256"])


def measure(name: str, folder: Path) -> tuple[list[float], list[float]]:
    """Return the seconds of each round on one core and on two."""
    model, kind, examples, rounds = NETWORKS[name]
    path = write_data(folder, kind, examples)
    scenario = build_scenario(Workload(models.LeNet, kind, examples), path, draw_cohorts(rounds))
    context, turns, processes = multiprocessing.get_context("spawn"), [], []
    for engine in ENGINES:
        ours, theirs = context.Pipe()
        arguments = scenario | {"engine": engine}, model, tempfile.mkdtemp(dir=folder), theirs
        processes.append(context.Process(target=run_in_turns, args=arguments))
        processes[-1].start()
        theirs.close()
        turns.append(ours)
    for turn in turns:
        turn.recv()
    answers: tuple[list[Any], list[Any]] = [], []
    for _ in range(rounds + 1):
        for turn, received in zip(turns, answers, strict=True):
            turn.send(None)
            received.append(turn.recv())
    for process in processes:
        process.join()
    assert answers[0][-1] == answers[1][-1], "the engines gave different models"
    return answers[0][1:-1], answers[1][1:-1]


def report(names: Sequence[str], folder: Path) -> None:
    print("network      two cores over one      range  ms on one core")
    for name in names:
        one, two = measure(name, folder)
        ratios = [slow / fast for slow, fast in zip(one, two, strict=True)]
        print(
            f"{name:12} {median(ratios):18.2f}  {min(ratios):4.2f}-{max(ratios):4.2f} {1e3 * median(one):15.0f}",
            flush=True,
        )
