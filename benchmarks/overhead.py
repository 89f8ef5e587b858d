"""Measure the overhead of a round on two Ray hosts (round time minus the slower host's time), and whether it grows.

    python -m benchmarks.overhead [--save]

`--save` writes the tables to benchmarks/results.md.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

import fedsim
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import WORKLOADS

CASES = [("W1", 2, 200), ("W1", 4, 200), ("W2", 2, 60), ("W2", 4, 60), ("W3", 4, 10)]
"""The measured cases, as (workload, number of nodes, number of rounds)."""
LONG = 1000
PART = 100
PHASES = ("choose_s", "send_s", "ship_s", "reduce_s", "record_s")


def measure(workload: str, nodes: int, rounds: int) -> pd.DataFrame:
    """Return the milliseconds of each phase for every round but the first. `overhead` excludes training."""
    with tempfile.TemporaryDirectory() as folder:
        data = WORKLOADS[workload].write(Path(folder) / "data.npz")
        engine = {"kind": "ray", "nodes": nodes, "hosts": 2}
        run = fedsim.run(WORKLOADS[workload].scenario(data, rounds, engine), out=Path(folder) / "run")
        wide = run.rounds.pivot_table(index="round", columns="metric", values="value").loc[2:] * 1e3
    return wide.assign(overhead=wide["round_s"] - wide["train_s"])


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--save", action="store_true", help="put the tables into benchmarks/results.md")
    given = parser.parse_args(arguments)
    before = circumstances()
    rows = []
    for workload, nodes, rounds in CASES:
        found = measure(workload, nodes, rounds).median()
        share = f"{found['overhead']:.2f} ({found['overhead'] / found['round_s']:.0%})"
        numbers = [f"{found[name]:.2f}" for name in ("round_s", "train_s")]
        rows.append([f"{workload}, {nodes} nodes", *numbers, share, *(f"{found[name]:.2f}" for name in PHASES)])
        sys.stderr.write(f"{rows[-1]}\n")
    header = ["", "round", "training (slower host)", "overhead", *(name.removesuffix("_s") for name in PHASES)]
    long = measure("W1", 2, LONG)["overhead"]
    first, last = long.iloc[:PART].median(), long.iloc[-PART:].median()
    text = (
        "The table gives median milliseconds per round on two Ray workers (hosts). "
        f"The overhead of a round is its time minus the training time.\n\n{table(header, rows)}\n\n"
        f"In a {LONG:,}-round run of workload W1 on 2 nodes, the overhead per round was {first:.2f} ms "
        f"in the first {PART} rounds and {last:.2f} ms in the last {PART}.\n\n{before}."
    )
    sys.stdout.write(text + "\n")
    if given.save:
        save("Overhead per round", text)


if __name__ == "__main__":
    main()
