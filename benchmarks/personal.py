"""Measure the speed and the memory of personalization: `python -m benchmarks.personal [--fluke] [--scoring]`.

FedAvg and the methods run alternately on the serial engine. It prints client updates per CPU second, and the median
ratio to FedAvg. `--fluke` also runs fluke on the same data and cohorts, which needs `pip install fluke-fl==0.8.1`.
`--memory` instead runs FedPer and Ditto with 100 clients in a round, and prints how much the process grows.
`--scoring` times FedPer's rounds with and without an evaluation of all 1,000 clients' own models.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time
from typing import Any

import numpy as np
import psutil
import torch
from torch import nn

import fedsim
from benchmarks.report import publish, table
from benchmarks.workloads import CLASSES, WORKLOADS, Workload
from fedsim.api import read
from fedsim.engine.run.run import execute_run

MLPS = {"Q": WORKLOADS["Q"], "W1": WORKLOADS["W1"], "W2": WORKLOADS["W2"]}
ROUNDS = {"Q": 50, "W1": 30, "W2": 10}
FLUKE_METHODS = ("fedavg", "fedper", "ditto")
WARM_UP = 4
"""Rounds that are not timed."""


def create_scenario(workload: Workload, data: Path, rounds: int, method: str) -> dict[str, Any]:
    scenario = workload.scenario(data, rounds, {"kind": "serial"})
    return scenario if method == "fedavg" else scenario | {"personal": {"method": method}}


def time_fedsim(workload: Workload, data: Path, rounds: int, method: str) -> float:
    """Return client updates per CPU second, including all work between the rounds."""
    starts: list[float] = []

    def note(phase: str, round: int) -> None:
        if phase == "choose":
            starts.append(process_time())

    scenario = read(create_scenario(workload, data, rounds + WARM_UP + 1, method), {})
    run = execute_run(scenario, out=data.with_name("run"), overwrite=True, on_phase=note)
    assert run.summary["engine"]["training"].startswith(("native", "dense")), "linear layers use a fast kernel"
    return rounds * workload.cohort / (starts[-1] - starts[WARM_UP])


def time_fluke(workload: Workload, rounds: int, method: str) -> float:
    """Return fluke's client updates per CPU second, without evaluation."""
    from fluke.data import FastDataLoader

    from benchmarks.fluke_reference import create_server

    x, y = (torch.from_numpy(array).split(workload.examples) for array in workload.arrays())
    options = {"num_labels": CLASSES, "batch_size": workload.work.batch_size, "shuffle": True}
    loaders = [FastDataLoader(*pair, **options) for pair in zip(x, y, strict=True)]
    widths = [workload.shape[0], *getattr(workload.model, "hidden", ())]
    body = nn.Sequential(*([nn.Linear(*widths), nn.ReLU()] if len(widths) > 1 else []))

    def draw_cohort(round: int) -> Any:
        return np.random.default_rng(round).choice(workload.clients, workload.cohort, replace=False)

    server = create_server(method, body, nn.Linear(widths[-1], CLASSES), loaders, workload.work.lr, draw_cohort)
    server.fit(WARM_UP, 1.0, finalize=False)
    began = process_time()
    server.fit(rounds, 1.0, finalize=False)
    return rounds * workload.cohort / (process_time() - began)


def compare_speed(folder: Path, chosen: argparse.Namespace) -> None:
    methods, rows = ["fedavg", *chosen.methods], []
    for name in chosen.workloads:
        workload = MLPS[name]
        data = workload.write(folder / f"{name}.npz")
        rates: dict[str, list[float]] = {method: [] for method in methods}
        for repeat in range(chosen.repeats):
            for method in methods[:: -1 if repeat % 2 else 1]:
                rates[method].append(time_fedsim(workload, data, ROUNDS[name], method))
        cells = [name]
        for method in methods:
            ratio = median(np.divide(rates[method], rates["fedavg"]))
            cells.append(f"{median(rates[method]):,.0f}" + ("" if method == "fedavg" else f" ({ratio:.2f})"))
        for method in FLUKE_METHODS if chosen.fluke else ():
            # fluke cannot split a single layer into a shared and a private part.
            is_possible = (name, method) != ("W1", "fedper")
            cells.append(f"{time_fluke(workload, ROUNDS[name] // 5, method):,.0f}" if is_possible else "-")
        rows.append(cells)
    others = [f"fluke {method}" for method in FLUKE_METHODS if chosen.fluke]
    publish("Personalization", table(["Workload", *methods, *others], rows), chosen.save)


def measure_growth(workload: Workload, data: Path, rounds: int, method: str) -> tuple[int, int]:
    """Return the number of clients with state, and the growth of resident memory from round 1 to the last round."""
    sizes: list[int] = []
    scenario = create_scenario(workload, data, rounds, method)
    process = psutil.Process()
    with TemporaryDirectory() as folder:
        run = fedsim.run(
            scenario, out=Path(folder) / "run", callbacks=lambda *_: sizes.append(process.memory_info().rss)
        )
        seen = len(np.load(run.folder / "clients.npy", mmap_mode="r")) - 1
    return seen, sizes[-1] - sizes[0]


def compare_memory(folder: Path) -> None:
    for clients, rounds in ((10_000, 50), (100_000, 50), (100_000, 200)):
        workload = replace(WORKLOADS["Q"], clients=clients, cohort=100, examples=2)
        data = workload.write(folder / "data.npz")
        for method, size in (("fedper", 650), ("ditto", 4810)):
            # A new process, because freed memory of an earlier run would hide the growth.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                seen, growth = pool.submit(measure_growth, workload, data, rounds, method).result()
            print(
                f"{method:7} {clients:7,} clients, {seen:6,} seen: grew by {growth / 1e6:6.1f} MB; their states take "
                f"{4 * size * seen / 1e6:6.1f} MB, those of all clients would take {4 * size * clients / 1e6:7.1f} MB",
                flush=True,
            )


def time_scoring(folder: Path) -> None:
    workload = replace(WORKLOADS["Q"], clients=1_000, cohort=100)
    scenario = create_scenario(workload, workload.write(folder / "data.npz"), 10, "fedper")
    for label, clients in (("test set only", None), ("all clients", "all")):
        times: list[float] = []
        fedsim.run(
            scenario | {"evaluate": {"every": 1, "clients": clients, "on_training_examples": True}},
            out=folder / label,
            callbacks=lambda *_, times=times: times.append(process_time()),
        )
        print(f"{label:14} {median(np.diff(times)):.3f} CPU seconds per round")


def main() -> None:
    logging.disable(logging.WARNING)  # Runs with private parameters warn about their global model.
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workloads", nargs="+", default=list(MLPS), choices=list(MLPS))
    parser.add_argument("--methods", nargs="+", default=["fedper", "ditto"])
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--fluke", action="store_true")
    parser.add_argument("--memory", action="store_true")
    parser.add_argument("--scoring", action="store_true")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    chosen = parser.parse_args()
    with TemporaryDirectory() as name:
        if chosen.memory:
            compare_memory(Path(name))
        elif chosen.scoring:
            time_scoring(Path(name))
        else:
            compare_speed(Path(name), chosen)


if __name__ == "__main__":
    main()
