"""Compare fedsim with Flower's engine and a plain PyTorch loop, on the same data, model, local steps and cohort size.

    python -m benchmarks.compare --workload W1 [--rounds 20] [--repeat 3] [--save]

The systems run one after the other, each in a new process, and this is repeated `--repeat` times. Ratios are computed
within each repetition and their median is reported, so a temporary slowdown of the machine affects both sides alike.
The variable PFL names the folder where pfl-research is installed. `--only` selects systems.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.contestants import CONTESTANTS
from benchmarks.report import publish, table
from benchmarks.workloads import WORKLOADS

LIMIT_S = 300
"""The time limit for one measurement. Flower's engine waits forever if one of its components has failed."""
FLOWER_ROUNDS = 6
"""Flower's rounds are so slow that a few give a steady median."""


@dataclass(frozen=True)
class Measured:
    """One measurement of a system: median seconds per round, seconds until round 1 ends, and peak memory."""

    round_s: float
    first_s: float
    peak_rss_bytes: int


def turn(name: str, workload: str, rounds: int, data: Path) -> Measured:
    """Measure one system, such as fedsim or Flower, once in a new process."""
    if name == "Flower's engine":
        rounds = min(rounds, FLOWER_ROUNDS)
    command = [sys.executable, "-m", "benchmarks.turn", name, "--workload", workload]
    command += ["--rounds", str(rounds), "--data", str(data), "--launched", repr(time.time())]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}  # Ray's workers need it.
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False, env=environment)
    except subprocess.TimeoutExpired as late:
        sys.exit(f"{name} has not finished in {LIMIT_S} s:\n{(late.stderr or b'').decode(errors='replace')[-2000:]}")
    if done.returncode:
        sys.exit(f"{name} failed:\n{done.stderr[-2000:]}")
    result = json.loads(done.stdout.strip().splitlines()[-1])
    return Measured(median(result["round_s"]), result["first_s"], result["peak_rss_bytes"])


def rows(turns: dict[str, list[Measured]], cohort: int) -> list[list[str]]:
    """Return a table row for each measured system, with its speed, speedups and memory."""

    def ratio(name: str, other: str) -> str:
        if other not in turns or name == other:
            return "-"
        return f"{median(b.round_s / a.round_s for a, b in zip(turns[name], turns[other], strict=True)):.1f}"

    return [
        [
            name,
            f"{median(result.round_s for result in results) * 1e3:,.2f}",
            f"{cohort / median(result.round_s for result in results):,.0f}",
            ratio(name, "Flower's engine"),
            ratio(name, "plain PyTorch loop"),
            f"{median(result.first_s for result in results):.1f}",
            f"{median(result.peak_rss_bytes for result in results) / 1e9:.2f}",
        ]
        for name, results in turns.items()
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workload", choices=WORKLOADS, default="W1")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--only", nargs="*", choices=CONTESTANTS, metavar="CONTESTANT")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args(arguments)
    names = options.only or list(CONTESTANTS)
    turns: dict[str, list[Measured]] = {name: [] for name in names}
    with tempfile.TemporaryDirectory() as folder:
        data = WORKLOADS[options.workload].write(Path(folder) / "data.npz")
        for number in range(options.repeat):
            for name in names:
                turns[name].append(turn(name, options.workload, options.rounds, data))
                print(f"#{number + 1}: {name:28} {turns[name][-1].round_s * 1e3:10.2f} ms per round", file=sys.stderr)
    speedups = ["speedup over Flower", "speedup over plain loop"]
    header = ["", "ms per round", "client updates/s", *speedups, "s to round 1", "peak GB"]
    publish(options.workload, table(header, rows(turns, WORKLOADS[options.workload].cohort)), options.save)


if __name__ == "__main__":
    main()
