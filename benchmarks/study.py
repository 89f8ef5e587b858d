"""A study: five strategies on twenty seeds, by version one's `compare` and by today's, in alternating turns.

    git worktree add --detach /tmp/first ebedb61 && (a virtual environment with it installed in /tmp/first/.venv)
    pip install --no-deps --target /tmp/pfl pfl multiprocess dill 'dp-accounting<0.6' prv-accountant
    PFL=/tmp/pfl python -m benchmarks.study --first /tmp/first [--seeds 20 --rounds 100 --turns 3] [--nodes] [--save]

Each way is a whole `fedsim compare` of the quickstart in a process of its own, on the serial engine: start, runs,
tables and figures. Told are run-rounds per second, and the medians over turns of their ratios to version one's in the
same turn. Beside them stand a plain PyTorch loop and, where PFL names its folder, pfl-research: FedAvg alone, on as
many clients, steps and parameters, in one process, without their start, evaluation or records. `--nodes` measures W1
with four nodes against one. The machine's load is told; on a busy one only ratios mean anything.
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
from benchmarks.report import circumstances, save, table
from benchmarks.workloads import WORKLOADS
from fedsim.engine.run.run import execute
from fedsim.scenario import from_dict

STRATEGIES = "fedavg,fedau,fedvarp,fedstale:beta=0.5,mifa"
HERE = Path(__file__).resolve().parents[1]
WAYS: dict[str, tuple[str, ...]] = {
    "all cores": (),
    "one process": ("--parallel", "1"),
    "one process, no lanes": ("--parallel", "1", "--no-lanes"),
}


def compared(python: Path, root: Path, seeds: int, rounds: int, options: tuple[str, ...]) -> float:
    """Return the seconds of a whole comparison."""
    with tempfile.TemporaryDirectory() as folder:
        command = [
            *(str(python), "-m", "fedsim", "compare", str(root / "scenarios" / "quickstart.yaml")),
            *("--strategies", STRATEGIES, "--seeds", str(seeds), "--out", str(Path(folder) / "all"), "--quiet"),
            *("--set", f"rounds={rounds}", "--set", "engine={kind: serial, nodes: 4}", *options),
        ]
        began = time.perf_counter()
        subprocess.run(command, check=True, cwd=root, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began


def study(first: Path, seeds: int, rounds: int, turns: int) -> str:
    """Measure all ways in alternating turns and return a table of what they came to."""
    total, before = 5 * seeds * rounds, circumstances()
    others = ["plain PyTorch loop", *(["pfl-research"] if "PFL" in os.environ else [])]
    rates: dict[str, list[float]] = {way: [] for way in ["version one", *WAYS, *others]}

    def tell(way: str, rate: float) -> None:
        rates[way].append(rate)
        print(f"{way}: {rate:.0f} run-rounds/s, load {os.getloadavg()[0]:.1f}", file=sys.stderr)

    with tempfile.TemporaryDirectory() as folder:
        data = WORKLOADS["Q"].write(Path(folder) / "data.npz")
        for _ in range(turns):
            tell("version one", total / compared(first / ".venv" / "bin" / "python", first, seeds, rounds, ()))
            for way, options in WAYS.items():
                tell(way, total / compared(Path(sys.executable), HERE, seeds, rounds, options))
            for way in others:
                tell(way, 1 / turn(way, "Q", 300, data).round_s)
    rows = []
    for way, found in rates.items():
        times = median(rate / one for rate, one in zip(found, rates["version one"], strict=True))
        rows.append([way, f"{median(found):,.0f}", f"{times:.2f}"])
    text = table(["", "run-rounds/s", "times version one"], rows)
    return f"{text}\n\n5 strategies, {seeds} seeds, {rounds} rounds; medians of {turns} turns. {before} (before)."


def quickstart(first: Path, turns: int) -> str:
    """Measure the README's first run against version one's, each as it comes."""

    def seconds(python: Path, root: Path) -> float:
        with tempfile.TemporaryDirectory() as folder:
            command = [str(python), "-m", "fedsim", "run", "scenarios/quickstart.yaml", "--out", f"{folder}/run"]
            began = time.perf_counter()
            subprocess.run(command, check=True, cwd=root, stdout=subprocess.DEVNULL)
            return time.perf_counter() - began

    pairs = [(seconds(Path(sys.executable), HERE), seconds(first / ".venv/bin/python", first)) for _ in range(turns)]
    took, share = median(now for now, _ in pairs), median(now / then for now, then in pairs)
    return f"The quickstart alone: {took:.1f} s, {share:.2f} of version one's (medians of {turns})."


def nodes(turns: int) -> str:
    """Measure W1 in one process with four nodes against one: rounds per second of processor time."""
    workload, ratios = WORKLOADS["W1"], []
    with tempfile.TemporaryDirectory() as folder:
        path = workload.write(Path(folder) / "w1.npz")
        for number in range(turns):
            took = {}
            for count in (1, 4):
                marks: dict[int, float] = {}

                def at(point: str, round: int, marks: dict[int, float] = marks) -> None:
                    if point == "choose":
                        marks[round] = time.process_time()

                scenario = from_dict(workload.scenario(path, 220, {"kind": "serial", "nodes": count}))
                execute(scenario, out=Path(folder) / f"{number}-{count}", at=at)
                took[count] = (marks[220] - marks[20]) / 200
            ratios.append(took[1] / took[4])
            print(f"W1: 1 node {took[1] * 1e3:.2f} ms, 4 nodes {took[4] * 1e3:.2f} ms", file=sys.stderr)
    return f"W1 in one process, four nodes against one: {median(ratios):.2f} of the speed (median of {turns})."


def main() -> None:
    """Measure what was asked for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=Path, help="version one's folder, with a .venv")
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--nodes", action="store_true", help="also W1 with four nodes against one")
    parser.add_argument("--save", action="store_true", help="put what was measured into benchmarks/results.md")
    asked = parser.parse_args()
    found = [study(asked.first.resolve(), asked.seeds, asked.rounds, asked.turns)] if asked.first is not None else []
    found += [quickstart(asked.first.resolve(), asked.turns)] if asked.first is not None else []
    found += [nodes(asked.turns)] if asked.nodes else []
    text = "\n\n".join(found)
    print(text)
    if asked.save:
        save("Studies", text)


if __name__ == "__main__":
    main()
