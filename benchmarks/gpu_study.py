"""Time a tuned comparison on four simulated GPUs of two machines, and on one of them. Needs root and g++.

    python -m benchmarks.gpu_study [--run-s 15]

The model sleeps, so that a few cores can stand for the GPUs. Four methods are tuned with a budget of eight runs, and
then compared on two seeds. The whole time includes starting the workers and drawing the figures. The training time
lasts from the start of the first run to the end of the last. Both studies must give the same bits.
"""

from __future__ import annotations

import argparse
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import numpy as np

import fedsim
from benchmarks.hosts.sleeping import build_scenario
from fedsim.run_folder.formats.summary import read_summary
from tests.cluster.lab import Lab
from tests.cluster.namespaces import network

METHODS = ["fedavg", "fednova", "scaffold", "fedexp"]
CLIENTS, EXAMPLES, ROUNDS = 4, 30, 2


def time_study(lab: Lab, gpus: int, run_s: float) -> tuple[float, float, list[str]]:
    """Return the whole time, the training time, and the hashes of the runs' models."""
    folder = lab.private / str(gpus)
    folder.mkdir()
    cohorts = [list(range(CLIENTS))] * ROUNDS
    scenario = build_scenario(
        folder, np.full(CLIENTS, EXAMPLES), cohorts, seconds=run_s / (CLIENTS * EXAMPLES * ROUNDS)
    )
    scenario |= {"engine": {"kind": "auto", "address": lab.address, "device": "cuda"}, "tune": {"budget": 8}}
    began = time.perf_counter()
    fedsim.compare(scenario, METHODS, 2, out=folder / "study", parallel=None if gpus == 4 else gpus)
    whole_s = time.perf_counter() - began
    summaries = [read_summary(path.parent) for path in folder.rglob("summary.json")]
    assert {(one["engine"]["kind"], one["engine"]["device"]) for one in summaries} == {("serial", "cuda")}
    return whole_s, read_training_seconds(folder), sorted(str(one["params_sha256"]) for one in summaries)


def read_training_seconds(folder: Path) -> float:
    times: list[float] = []
    for file in folder.rglob("fedsim.db"):
        with closing(sqlite3.connect(file)) as database:
            times += database.execute("select min(started), max(ended) from runs").fetchone()
    return max(times) - min(times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--run-s", type=float, default=15.0, help="the seconds that a run on all data sleeps")
    run_s = parser.parse_args().run_s
    results = []
    print("GPUs  runs  whole s  training s")
    with network() as net:
        lab = Lab(net)
        for gpus in (4, 1):
            results.append(lab.call(time_study, lab, gpus, run_s))
            whole_s, training_s, bits = results[-1]
            print(f"{gpus:4} {len(bits):5} {whole_s:8.1f} {training_s:11.1f}", flush=True)
    four, one = results
    print(f"speedup    {one[0] / four[0]:8.2f} {one[1] / four[1]:11.2f}")
    assert four[2] == one[2]


if __name__ == "__main__":
    # The process on the head finds `time_study` by the module's name.
    from benchmarks import gpu_study

    gpu_study.main()
