"""Measure fedsim on a GPU. Run: python -m benchmarks.gpu [CASE ...] [--save].

The script prints three tables:

1. Seconds per round of FedAvg: fedsim with and without `engine.deterministic`, a plain PyTorch loop, and pfl-research,
   all on the same device and with the data on it. The last two use PyTorch's default, nondeterministic settings.
   fedsim has its default engine and nodes, on one host.
2. Examples per second with `lane: 1` and `lane: auto`, the peak device memory, and whether one host and two hosts that
   share the GPU give bitwise identical results.
3. The cohorts of 100 small runs in one lane, against one run after the other.

pfl-research is measured if PFL names the folder where it is installed:

    pip install --no-deps --target /tmp/pfl pfl multiprocess dill 'dp-accounting<0.6' prv-accountant
    PFL=/tmp/pfl python -m benchmarks.gpu

To try the script without a GPU, use `--device cpu` or the simulated device, with a small `--examples`.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from time import perf_counter

import numpy as np
import torch

from benchmarks import contestants
from benchmarks.plain_rounds import read_examples
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import WORKLOADS, Workload
from fedsim.clients.reproducible_numerics import restoring_gpu_settings
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.cnn import Cnn
from fedsim.models.resnet18_gn import ResNet18

CASES = WORKLOADS | {
    "CIFAR-CNN": Workload(Cnn(), (3, 32, 32), 1000, 50, 50, LocalTrainingConfig(batch_size=10, lr=0.05), ("auto", 1)),
    "ResNet-18": Workload(
        ResNet18(), (3, 32, 32), 10, 10, 100, LocalTrainingConfig(batch_size=20, lr=0.05), ("auto", 1)
    ),
}
SYSTEMS = ("fedsim", "fedsim, deterministic: false", "plain PyTorch loop", "pfl-research")


def round_seconds(workload: Workload, device: str, rounds: int) -> list[str]:
    """Return the median seconds per round of each of the `SYSTEMS`. The first round warms up and does not count."""
    engine = {"device": device, "hosts": 1}
    with tempfile.TemporaryDirectory() as folder:
        given = workload, rounds + 1, workload.write(Path(folder) / "data.npz")
        results = [
            contestants.fedsim(*given, **engine),
            contestants.fedsim(*given, **engine, deterministic=False),
            contestants.plain(*given, device),
            contestants.pfl(*given, device) if "PFL" in os.environ else None,
        ]
    read_examples.cache_clear()  # frees the device's copy of the data
    return ["not installed" if result is None else f"{median(np.diff(result[0])):.3g}" for result in results]


def rate(workload: Workload, lane: object, device: str, seconds: float) -> tuple[str, float, float]:
    """Return the kernel used, the median training examples per second, and the peak device memory in GB."""
    trainer = Trainer(workload.model, replace(workload.work, lane=lane), workload.data(), 1, device)
    params, stream = trainer.create_initial_model(), np.random.default_rng(1)
    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()
    taken: list[float] = []
    end = perf_counter() + seconds
    while perf_counter() < end or len(taken) < 3:
        cohort = np.sort(stream.choice(workload.clients, workload.cohort, replace=False))
        began = perf_counter()
        examples = sum(int(result.examples.sum()) for result in trainer.train_lanes(params, cohort, len(taken) + 1))
        taken.append((perf_counter() - began) / examples)  # Reading the losses has waited for the device.
    memory = torch.cuda.max_memory_allocated() / 1e9 if device == "cuda" else 0.0
    return f"{trainer.kernel_choice.kernel}, {trainer.kernel_choice.lane_size} a lane", 1 / median(taken[1:]), memory


def same_bits(workload: Workload, device: str) -> bool:
    """Return whether one and two hosts give the same parameters after three rounds."""
    import fedsim

    with tempfile.TemporaryDirectory() as folder:
        data = workload.write(Path(folder) / "data.npz")
        found = set()
        for hosts in (1, 2):
            engine = {"kind": "processes", "nodes": 2, "hosts": hosts, "device": device}
            run = fedsim.run(workload.scenario(data, 3, engine), out=Path(folder) / str(hosts))
            found.add(run.summary["params_sha256"])
    return len(found) == 1


def study_lanes(device: str, runs: int, turns: int = 3) -> str:
    """Return a table that compares training many small runs in one batched operation with training them one by one."""
    one = WORKLOADS["Q"]
    workload = replace(one, clients=runs * one.cohort)
    trainer = Trainer(workload.model, replace(workload.work, lane=workload.clients), workload.data(), 1, device)
    starts = np.stack([trainer.create_initial_model(run) for run in range(runs)])
    cohorts = np.arange(workload.clients).reshape(runs, one.cohort)

    def deltas(params: np.ndarray, clients: np.ndarray, round: int) -> np.ndarray:
        return np.concatenate([lane.deltas for lane in trainer.train_lanes(params, clients, round)])

    figures, same = [], True
    for round in range(1, turns + 2):
        began = perf_counter()
        alone = [deltas(start, cohort, round) for start, cohort in zip(starts, cohorts, strict=True)]
        between = perf_counter()
        together = deltas(starts.repeat(one.cohort, axis=0), cohorts.reshape(-1), round)
        apart_s, joined_s = between - began, perf_counter() - between
        figures.append((runs / apart_s, runs / joined_s, apart_s / joined_s))
        same &= np.array_equal(np.concatenate(alone), together)
    medians = [f"{median(column):,.1f}" for column in zip(*figures[1:], strict=True)]  # the first turn warms up
    header = ["study lanes", "run-rounds/s, one by one", "in one lane", "times", "same bits"]
    return table(header, [[f"{runs} runs", *medians, "yes" if same else "NO"]])


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--seconds", type=float, default=5.0, help="seconds to measure each case and lane size")
    parser.add_argument("--rounds", type=int, default=10, help="timed rounds of each system")
    parser.add_argument("--examples", type=int, help="examples per client, instead of the case's default")
    parser.add_argument("--runs", type=int, default=100, help="number of small runs that train in one lane")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args(arguments)
    if options.device == "cuda" and not torch.cuda.is_available():
        sys.exit("this benchmark needs a CUDA device; to try the script without one, pass --device cpu")
    rows, systems = [], []
    for name in options.cases or CASES:
        workload = replace(CASES[name], examples=options.examples or CASES[name].examples)
        systems.append([name, *round_seconds(workload, options.device, options.rounds)])
        with restoring_gpu_settings():  # the next case's plain loop must run with PyTorch's defaults
            slow, fast = (rate(workload, lane, options.device, options.seconds) for lane in (1, "auto"))
        bits = "yes" if same_bits(workload, options.device) else "NO"
        speedup = f"{fast[1] / slow[1]:.1f}"
        rows.append([name, fast[0], f"{slow[1]:,.0f}", f"{fast[1]:,.0f}", speedup, f"{fast[2]:.2f}", bits])
        print(rows[-1], file=sys.stderr)
    header = [
        "",
        "auto is",
        "examples/s, lane 1",
        "examples/s, auto",
        "times",
        "GB on the device",
        "same bits, 1 and 2 hosts",
    ]
    device = torch.cuda.get_device_name() if options.device == "cuda" else "cpu"
    tables = (
        table(["seconds per round", *SYSTEMS], systems),
        table(header, rows),
        study_lanes(options.device, options.runs),
    )
    text = "\n\n".join([*tables, f"On {device}. {circumstances()}."])
    print(text)
    if options.save:
        save("GPU", text)


if __name__ == "__main__":
    main()
