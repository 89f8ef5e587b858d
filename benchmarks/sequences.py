"""Compare fedsim with a plain PyTorch loop on six models of text and sensor data.

    python -m benchmarks.sequences [WORKLOAD ...] [--rounds N] [--steps N] [--memory]

A round of FedAvg has three clients, each with one epoch of plain SGD in ten steps, and then an evaluation on five
batches. The data is random. fedsim runs on its serial engine, and also writes its run folder. After each of its rounds,
the plain loop, in a process without fedsim, runs one round as usual and one with `torch.set_flush_denormal(True)`,
because vanishing gradients slow PyTorch down. `speed` and `flushed` are the medians of the ratios of CPU times (plain
loop / fedsim). Each turn also measures the core's peak rate, and sets the operations of the round's matrix products
against it.

`--memory` prints the peak resident memory of fedsim with the native kernel and with PyTorch's instead.
Set FEDSIM_AVX512=0 to measure the library with AVX2.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import resource
import statistics
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

import fedsim
from benchmarks.native.peak import count_operations, measure_peak
from benchmarks.plain_process import get_plain_process
from benchmarks.report import circumstances
from benchmarks.sequence_models import LR, WORKLOADS, PlainLoops, Workload, draw_data


def run_fedsim(work: Workload, steps: int, rounds: int, kernel: str, **options: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        np.savez(Path(folder, "data.npz"), **draw_data(work, steps))
        data = {"dataset": "npz", "path": f"{folder}/data.npz", "partition": {"kind": "natural"}}
        scenario = {
            "name": "sequences",
            "rounds": rounds,
            "data": data | {"layout": work.layout} if work.layout else data,
            "client": {"local_epochs": 1, "batch_size": work.batch, "lr": LR, "kernel": kernel},
            "participation": {"kind": "full"},
            "strategy": {"name": "fedavg"},
            "evaluate": {"every": 1},
            "engine": {"kind": "serial"},
        }
        run = fedsim.run(scenario, model=work.model, out=Path(folder, "run"), **options)
        assert run.status == "completed", run.status


def measure_speed(work: Workload, steps: int, rounds: int) -> str:
    data = {name: torch.from_numpy(array) for name, array in draw_data(work, steps).items()}
    loops = get_plain_process()
    loops.create(PlainLoops, work, steps)
    ratios: dict[bool, list[float]] = {False: [], True: []}
    operations = count_operations(work.model(), data["x"][: work.batch], len(data["x"]), len(data["x_test"]))
    ours, shares = [], []
    mark = time.process_time()

    def take_turn(number: int, metrics: Mapping[str, Any]) -> None:
        nonlocal mark
        seconds = time.process_time() - mark
        mark += seconds
        if number == 0:
            return
        ours.append(seconds)
        began = time.thread_time()
        shares.append(operations / measure_peak() / seconds)
        for flushes, found in ratios.items():
            found.append(loops.call("run_round", flushes).cpu_s / seconds)
        # The time of fedsim's background threads still counts for fedsim.
        mark += time.thread_time() - began

    run_fedsim(work, steps, rounds, "native", callbacks=take_turn)
    speed, flushed = map(statistics.median, ratios.values())
    spread = f"{min(ratios[False]):.2f}-{max(ratios[False]):.2f}"
    cost = f"{1e3 * statistics.median(ours):5.0f} ms a round, {statistics.median(shares):.0%} of the peak"
    return f"speed {speed:5.2f} ({spread})  flushed {flushed:5.2f}  {cost}"


def measure_resident_mb(work: Workload, steps: int, kernel: str) -> float:
    run_fedsim(work, steps, 1, kernel)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def measure_memory(work: Workload, steps: int) -> str:
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        ours, theirs = (pool.apply(measure_resident_mb, (work, steps, kernel)) for kernel in ("native", "torch"))
    return f"native {ours:4.0f} MB  PyTorch {theirs:4.0f} MB  ratio {ours / theirs:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(WORKLOADS))
    parser.add_argument("--rounds", type=int, default=5, help="the number of rounds, and thus of ratios")
    parser.add_argument("--steps", type=int, default=10, help="the local steps of each client")
    parser.add_argument("--memory", action="store_true", help="report peak memory instead of speed")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    for label in options.workloads or WORKLOADS:
        if options.memory:
            result = measure_memory(WORKLOADS[label], options.steps)
        else:
            result = measure_speed(WORKLOADS[label], options.steps, options.rounds)
        print(f"{label:12} {result}", flush=True)
    print(circumstances())


if __name__ == "__main__":
    main()
