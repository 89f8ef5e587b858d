"""Compare the CPU time of a GPU run in this version of fedsim and in another, on the simulated CUDA device.

    git worktree add --detach /tmp/other 2f7f2e26
    python -m benchmarks.gpu_overhead --other /tmp/other [--turns 3] [--large]

The workload is an MLP 784-200-10 with 100 of 200 clients per round, on 4 nodes and one host in the driver's process.
`--large` selects the large workload of `benchmarks.round_cost`, with FedAvg and FedVARP.
The simulated device computes on the CPU and counts that time. The rest of the process's CPU time is what a real GPU
could not take over: the server's step, Python, staging copies, and any work that is left on the CPU. Each figure is the
median over the rounds after a warm-up, and each ratio is the median over alternating runs.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.report import circumstances
from benchmarks.round_cost.workloads import LARGE
from benchmarks.workloads import WORKLOADS
from tests.gpu import simulated_cuda

WORKLOAD = replace(WORKLOADS["W2"], clients=200, cohort=100)
STRATEGIES = ("fedavg", "fedstale", "scaffold")
HERE = Path(__file__).resolve().parents[1]

# Earlier releases have no `engine.device`, so both versions are given the device in the same way: in the hosts' plan.
_CODE = """
import dataclasses, json, sys, tempfile, time
import fedsim, torch
from fedsim.engine.experiment import Experiment
import simulated_cuda
method = "build_host_plan" if hasattr(Experiment, "build_host_plan") else "host_plan"
plan = getattr(Experiment, method)
setattr(Experiment, method, lambda *args, **options: dataclasses.replace(plan(*args, **options), device="cuda"))
for scenario in json.loads(sys.argv[1]):
    seen = []
    record = lambda round, metrics: seen.append(simulated_cuda.counts() | {"cpu_ns": time.process_time_ns()})
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(scenario, out=folder + "/run", callbacks=record)
    print(json.dumps([{name: now[name] - before[name] for name in now} for before, now in zip(seen, seen[1:])]))
"""


def measure(root: Path, scenarios: list[dict[str, Any]]) -> list[dict[str, float]]:
    """Run scenarios with the fedsim of a checkout. Return milliseconds outside the device and megabytes per round."""
    environment = os.environ | simulated_cuda.environment()
    paths = [str(root), str(Path(simulated_cuda.__file__).parent), environment["PYTHONPATH"]]
    command = [sys.executable, "-c", _CODE, json.dumps(scenarios)]
    done = subprocess.run(
        command, cwd=root, env=environment | {"PYTHONPATH": os.pathsep.join(paths)}, check=True, stdout=subprocess.PIPE
    )
    runs = [rounds[len(rounds) // 2 :] for rounds in map(json.loads, done.stdout.splitlines())]
    assert all(one["ops"] for rounds in runs for one in rounds), "the clients did not train on the device"
    return [
        {
            "ms": median((one["cpu_ns"] - one["op_ns"]) / 1e6 for one in rounds),
            "down": median(one["down_bytes"] / 1e6 for one in rounds),
            "up": median(one["up_bytes"] / 1e6 for one in rounds),
        }
        for rounds in runs
    ]


def main() -> None:
    """Print a table with both versions' figures for each strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", type=Path, required=True, help="a checkout of the other version")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--large", action="store_true")
    options = parser.parse_args()
    workload, strategies, rounds = (LARGE, ("fedavg", "fedvarp"), 5) if options.large else (WORKLOAD, STRATEGIES, 9)
    with tempfile.TemporaryDirectory() as folder:
        common = workload.scenario(workload.write(Path(folder) / "data.npz"), rounds, {"kind": "serial", "nodes": 4})
        scenarios = [common | {"strategy": {"name": name}} for name in strategies]
        turns = [[measure(root, scenarios) for root in (options.other.resolve(), HERE)] for _ in range(options.turns)]
    print("| strategy | CPU ms outside the device | ratio | MB to the host | MB to the device |\n|---|---|---|---|---|")
    for place, name in enumerate(strategies):
        pairs = [(other[place], this[place]) for other, this in turns]
        ms, down, up = (
            " -> ".join(f"{median(pair[side][key] for pair in pairs):.1f}" for side in (0, 1))
            for key in ("ms", "down", "up")
        )
        print(f"| {name} | {ms} | {median(this['ms'] / other['ms'] for other, this in pairs):.2f} | {down} | {up} |")


if __name__ == "__main__":
    main()
    print(circumstances())
