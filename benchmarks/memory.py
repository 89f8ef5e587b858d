"""Measure the total memory of all processes of a W1 run, on two worker processes and on two Ray hosts. Linux only.

    python -m benchmarks.memory [--turns 3] [--save]

Two totals are reported. The first sums each process's peak resident size, as summary.json does, and counts a shared
page once per process. The second sums the proportional set sizes (PSS) after the last round, and counts it once.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import fedsim
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import WORKLOADS
from fedsim.metrics.peak_rss import list_process_tree

ROUNDS = 20


def read_pss(process: int) -> int:
    """Return a process's proportional set size (PSS) in bytes, or 0 if the process has ended."""
    try:
        lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))


def measure_memory(kind: str) -> tuple[int, int]:
    """Run workload W1 on an engine. Return the summed peak resident sizes and the summed PSS of its processes."""
    workload, found = WORKLOADS["W1"], []

    def record(round: int, _: object) -> None:
        if round == ROUNDS:
            found.append(sum(map(read_pss, list_process_tree(os.getpid()))))

    with tempfile.TemporaryDirectory() as folder:
        data = workload.write(Path(folder) / "data.npz")
        scenario = workload.scenario(data, ROUNDS, {"kind": kind, "nodes": 2, "hosts": 2})
        run = fedsim.run(scenario, out=Path(folder) / "run", callbacks=[record])
    return run.summary["peak_rss_bytes"], found[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    given = parser.parse_args()
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as fresh:
        turns = [[*fresh.map(measure_memory, ("processes", "ray"))] for _ in range(given.turns)]
    rows = []
    for k, name in enumerate(("peak resident sizes, shared pages in each", "proportional sizes, shared pages once")):
        figures = [(ours[k] / 1e9, rays[k] / 1e9, ours[k] / rays[k]) for ours, rays in turns]
        rows.append([name, *(f"{median(column):.2f}" for column in zip(*figures, strict=True))])
    text = table(["sum of", "processes x 2, GB", "ray x 2, GB", "ratio"], rows)
    text += f"\n\nW1, {ROUNDS} rounds, medians of {given.turns} turns. {circumstances()}."
    print(text)
    if given.save:
        save("Memory", text)


if __name__ == "__main__":
    main()
