"""Print the table that the package's docstring describes."""

from __future__ import annotations

import argparse
import gc
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from statistics import geometric_mean, median

import numpy as np
import torch

import fedsim
from benchmarks import gpu
from benchmarks.gpu import peers, plain
from benchmarks.gpu.workloads import WARM_UP_ROUNDS, WITH_PEERS, WORKLOADS, Workload
from benchmarks.report import circumstances, save, table
from fedsim.engine.run.run import execute_run
from fedsim.metrics.events import Evaluated, Event, RoundDone
from fedsim.metrics.sinks.base import Sink
from fedsim.scenario import from_dict

STUDY_METHODS = ["fedavg", "fedvarp", "fedau"]
STUDY_SEEDS = 2
STUDY_ROUNDS = 100


class Clock(Sink):
    """Notes when each round ends, and how long each evaluation takes."""

    def __init__(self) -> None:
        self.ends: list[float] = []
        self.evaluations: list[float] = []

    def write(self, events: Sequence[Event]) -> None:
        self.ends += [event.wall_time for event in events if isinstance(event, RoundDone)]
        self.evaluations += [event.values["evaluate_s"] for event in events if isinstance(event, Evaluated)]


@dataclass(frozen=True)
class Measured:
    """The figures of one run."""

    kernel: str
    round_ms: float
    evaluation_ms: float
    first_round_s: float
    peak_gb: float


def find_median_ms(ends: Sequence[float]) -> float:
    return 1e3 * median(np.diff(ends[WARM_UP_ROUNDS - 1 :]))


def run_fedsim(workload: Workload, folder: Path, overrides: Sequence[str]) -> Measured:
    """Time a whole run. A round ends when its event is emitted, so all work between two rounds counts."""
    source = workload.build_scenario(folder)
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    clock = Clock()
    began = time.time()
    with tempfile.TemporaryDirectory() as out:
        run = execute_run(from_dict(source, overrides), out=Path(out, "run"), sinks=[clock])
    assert run.status == "completed"
    return Measured(
        kernel=run.summary["engine"]["training"].partition(",")[0],
        round_ms=find_median_ms(clock.ends),
        evaluation_ms=1e3 * median(clock.evaluations[1:]),
        first_round_s=clock.ends[0] - began,
        peak_gb=torch.cuda.max_memory_allocated() / 1e9,
    )


def run_flower(name: str, folder: Path) -> list[float]:
    command = [sys.executable, "-m", "benchmarks.gpu.peers", name, str(folder)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"Flower has failed:\n{done.stderr[-3000:]}")
    return [*map(float, done.stdout.splitlines()[-1].split())]


def time_study(workload: Workload, folder: Path, overrides: Sequence[str], rounds: int) -> float:
    scenario = from_dict(workload.build_scenario(folder) | {"rounds": rounds}, overrides)
    began = time.perf_counter()
    fedsim.compare(scenario, STUDY_METHODS, STUDY_SEEDS, out=folder / "study")
    return 1e3 * (time.perf_counter() - began)


def compare(ours: float, theirs: float) -> list[str]:
    return [f"{ours:,.1f}", f"{theirs:,.1f}", f"{theirs / ours:.1f}"]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=gpu.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", help=", ".join([*WORKLOADS, "evaluation", "study"]))
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change fedsim's scenarios")
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args(arguments)
    if not torch.cuda.is_available():
        sys.exit("this benchmark needs a GPU; to try it without one, use the simulated device and --small")
    torch.set_num_threads(1)
    workloads = {name: one.shrink() if options.small else one for name, one in WORKLOADS.items()}
    rows = []
    ratios = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)

        @cache
        def time_plain(name: str) -> float:
            # The loop is the same for all methods but MOON.
            for other, workload in workloads.items():
                is_alike = replace(workloads[name], strategy=workload.strategy, rounds=workload.rounds) == workload
                if is_alike and other != name and workload.strategy["name"] == "fedavg" and "moon" not in name:
                    return time_plain(other)
            return find_median_ms(plain.time_rounds(workloads[name], folder))

        for name in options.names or [*workloads, "evaluation", "study"]:
            if name == "evaluation":
                ours = run_fedsim(workloads["r18"], folder, [*options.set, "evaluate.every=1"]).evaluation_ms
                theirs = find_median_ms(plain.time_evaluations(workloads["r18"], folder))
                row = ["an evaluation of r18", "", *compare(ours, theirs)]
            elif name == "study":
                rounds = 2 if options.small else STUDY_ROUNDS
                runs = len(STUDY_METHODS) * STUDY_SEEDS
                ours = time_study(workloads["lenet"], folder, options.set, rounds)
                row = [f"{runs} runs of lenet, in all", "", *compare(ours, runs * rounds * time_plain("lenet"))]
            else:
                found = run_fedsim(workloads[name], folder, options.set)
                ratios.append(time_plain(name) / found.round_ms)
                row = [name, found.kernel, *compare(found.round_ms, time_plain(name))]
                row += f"{found.first_round_s:.1f}", f"{found.peak_gb:.1f}"
                if name in WITH_PEERS and not (options.no_peers or options.small):
                    pfl = peers.run_pfl(workloads[name], folder) if "PFL" in os.environ else None
                    row.append("not installed" if pfl is None else f"{find_median_ms(pfl):,.0f}")
                    row.append(f"{find_median_ms(run_flower(name, folder)):,.0f}")
            rows.append(row)
            print(*row, sep="  ", file=sys.stderr, flush=True)
    if ratios:
        rows.append(["geometric mean of the rounds", "", "", "", f"{geometric_mean(ratios):.1f}"])
    header = ["workload", "kernel", "fedsim, ms", "plain loop, ms", "times as fast", "first round, s", "peak GB"]
    header += "pfl-research, ms", "Flower, ms"
    text = table(header, [row + [""] * (len(header) - len(row)) for row in rows])
    text += f"\n\n`python -m benchmarks.gpu`. {torch.cuda.get_device_name()}; {circumstances()}."
    print(text)
    if options.save:
        save("GPU", text)


if __name__ == "__main__":
    main()
