"""Measure the upper bound on the speedup from two hosts: one serial run against two parallel runs of half the cohort.

    python -m benchmarks.sharing [--workload W1 --rounds 500 --turns 7] [--save]

The halves are serial runs in two processes. They have equal work, never wait and send no messages, so no engine can
gain more. A real run on two host processes is measured in the same repetition for comparison.
"""

from __future__ import annotations

import argparse
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.contestants import fedsim
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import WORKLOADS, Workload


def round_s(workload: Workload, rounds: int, data: Path, **engine: Any) -> float:
    """Return the median seconds of a run's rounds."""
    ends, _ = fedsim(workload, rounds, data, **engine)
    return float(np.median(np.diff(ends)))


def turn(pool: ProcessPoolExecutor, whole: Workload, rounds: int, data: Path) -> dict[str, float]:
    """Return the seconds per round of a serial run, of the slower of two parallel half runs, and of two workers."""

    def run_in_parallel(*workloads: Workload, **engine: Any) -> float:
        runs = [pool.submit(round_s, one, rounds, data, **engine) for one in workloads]
        return max(run.result() for run in runs)

    half = replace(whole, cohort=whole.cohort // 2)
    return {
        "serial, 1 node": run_in_parallel(whole, kind="serial", nodes=1),
        "two halves, no message": run_in_parallel(half, half, kind="serial", nodes=1),
        "processes x 2, 2 nodes": run_in_parallel(whole, kind="processes", nodes=2, hosts=2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workload", choices=WORKLOADS, default="W1")
    parser.add_argument("--rounds", type=int, default=500)
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    given = parser.parse_args()
    workload = WORKLOADS[given.workload]
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(2, get_context("spawn")) as pool:
        data = workload.write(Path(folder) / "data.npz")
        turn(pool, workload, 2, data)  # Warm up, so that both processes have loaded PyTorch.
        turns = [turn(pool, workload, given.rounds, data) for _ in range(given.turns)]
    rows = []
    for way in turns[0]:
        times = median(one["serial, 1 node"] / one[way] for one in turns)
        rows.append([way, f"{median(one[way] for one in turns) * 1e3:,.2f}", f"{times:.2f}"])
    text = table(["", "ms a round", "times serial"], rows)
    text += f"\n\n{given.rounds} rounds, medians of {given.turns} turns. {circumstances()}."
    print(text)
    if given.save:
        save(f"{given.workload}, shared by two", text)


if __name__ == "__main__":
    main()
