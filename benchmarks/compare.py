"""Compare fedsim with Flower's engine, pfl-research, and plain loops in JAX and PyTorch, on the same workloads.

    python -m benchmarks.compare [--workload W1 W2 W3] [--rounds 20] [--repeat 3] [--save]

The systems run one after the other, each in a new process, and this is repeated `--repeat` times. Ratios are computed
within each repetition and their median is reported, so a temporary slowdown of the machine affects both sides alike.
The variable PFL names the folder where pfl-research is installed, and the JAX loop needs `pip install jax`.
`--only` selects systems.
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
TITLES = {"W1": "Logistic regression", "W2": "MLP", "W3": "CNN"}
PLAIN = "plain PyTorch loop"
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


def describe(turns: dict[str, list[Measured]], name: str, cohort: int) -> str:
    """Return a system's client updates per second, and its speed over the plain loop."""
    rate = f"{cohort / median(result.round_s for result in turns[name]):,.0f}"
    if PLAIN not in turns or name == PLAIN:
        return rate
    ratio = median(plain.round_s / own.round_s for own, plain in zip(turns[name], turns[PLAIN], strict=True))
    return f"{rate} ({ratio:.2g})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workload", nargs="+", choices=WORKLOADS, default=list(TITLES))
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--only", nargs="*", choices=CONTESTANTS, metavar="CONTESTANT")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args(arguments)
    rows = {name: [name] for name in options.only or CONTESTANTS}
    for workload in options.workload:
        turns: dict[str, list[Measured]] = {name: [] for name in rows}
        with tempfile.TemporaryDirectory() as folder:
            data = WORKLOADS[workload].write(Path(folder) / "data.npz")
            for _ in range(options.repeat):
                for name in rows:
                    turns[name].append(found := turn(name, workload, options.rounds, data))
                    costs = f"{found.first_s:.1f} s to round 1, {found.peak_rss_bytes / 1e9:.2f} GB"
                    print(f"{workload} {name:24} {found.round_s * 1e3:10.2f} ms per round, {costs}", file=sys.stderr)
        for name, row in rows.items():
            row.append(describe(turns, name, WORKLOADS[workload].cohort))
    header = ["Client updates per second", *(TITLES.get(workload, workload) for workload in options.workload)]
    publish("Other simulators", table(header, list(rows.values())), options.save)


if __name__ == "__main__":
    main()
