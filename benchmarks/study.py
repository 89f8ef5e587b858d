"""Measure the throughput of a study: five strategies with twenty seeds on the quickstart.

    pip install --no-deps --target /tmp/pfl pfl multiprocess dill 'dp-accounting<0.6' prv-accountant
    PFL=/tmp/pfl python -m benchmarks.study [--seeds 20 --rounds 100 --turns 3] [--save]
    python -m benchmarks.study --beside FOLDER    # beside another release, installed in FOLDER/.venv
    python -m benchmarks.study --readme           # the first comparison, with tuning

Each fedsim measurement is a complete `fedsim compare` on the serial engine, including startup, tables and figures. The
baselines are a plain PyTorch loop and, if PFL names its folder, pfl-research. They run only FedAvg's training, with the
same number of clients, steps and parameters.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.compare import turn
from benchmarks.report import publish, table
from benchmarks.workloads import WORKLOADS

STRATEGIES = "fedavg,fedau,fedvarp,fedstale:beta=0.5,mifa"
QUICKSTART = "scenarios/quickstart.yaml"
HERE = Path(__file__).resolve().parents[1]
WAYS: dict[str, tuple[str, ...]] = {
    "fedsim, all cores": (),
    "fedsim, one process": ("--parallel", "1"),
}


def time_command(*arguments: str, release: Path | None = None) -> float:
    """Return the seconds that a fedsim command takes in a fresh process."""
    with tempfile.TemporaryDirectory() as folder:
        python = sys.executable if release is None else str(release / ".venv/bin/python")
        command = [python, "-m", "fedsim", *arguments, "--out", f"{folder}/out", "--quiet"]
        began = time.perf_counter()
        subprocess.run(command, check=True, cwd=release or HERE, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began


def build_command(seeds: int, rounds: int) -> list[str]:
    compare = ["compare", QUICKSTART, "--strategies", STRATEGIES, "--seeds", str(seeds), "--overwrite"]
    return [*compare, "--set", f"rounds={rounds}", "--set", "engine={kind: serial, nodes: 4}"]


def beside(release: Path, seeds: int, rounds: int, turns: int) -> str:
    """Measure this version and another on all cores, in alternation."""
    command, total = build_command(seeds, rounds), 5 * seeds * rounds
    pairs = [(time_command(*command), time_command(*command, release=release)) for _ in range(turns)]
    rates = [f"{total / median(seconds):,.0f}" for seconds in zip(*pairs, strict=True)]
    ratio = median(theirs / ours for ours, theirs in pairs)
    return table(["", "this version", "the other", "ratio"], [["rounds/s on all cores", *rates, f"{ratio:.2f}"]])


def readme(turns: int) -> str:
    seconds = median(time_command("compare", "scenarios/first-comparison.yaml", "--overwrite") for _ in range(turns))
    return table(["", "seconds"], [["the first comparison, with tuning", f"{seconds:.0f}"]])


def study(seeds: int, rounds: int, turns: int) -> str:
    """Measure all systems in alternation, and return the table of results."""
    total = 5 * seeds * rounds
    others = ["plain PyTorch loop", *(["pfl-research"] if "PFL" in os.environ else [])]
    rates: dict[str, list[float]] = {way: [] for way in [*WAYS, *others]}
    compare = build_command(seeds, rounds)

    def record(way: str, rate: float) -> None:
        rates[way].append(rate)
        print(f"{way}: {rate:.0f} rounds/s, load {os.getloadavg()[0]:.1f}", file=sys.stderr)

    with tempfile.TemporaryDirectory() as folder:
        data = WORKLOADS["Q"].write(Path(folder) / "data.npz")
        for _ in range(turns):
            for way, options in WAYS.items():
                record(way, total / time_command(*compare, *options))
            for way in others:
                record(way, 1 / turn(way, "Q", rounds, data).round_s)
    return table(["", "rounds/s"], [[way, f"{median(found):,.0f}"] for way, found in rates.items()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    parser.add_argument("--beside", type=Path, metavar="FOLDER")
    parser.add_argument("--readme", action="store_true")
    options = parser.parse_args()
    if options.readme:
        publish("A tuned comparison", readme(options.turns), options.save)
    elif options.beside:
        text = beside(options.beside.resolve(), options.seeds, options.rounds, options.turns)
        publish("Studies beside another release", text, options.save)
    else:
        publish("Studies", study(options.seeds, options.rounds, options.turns), options.save)


if __name__ == "__main__":
    main()
