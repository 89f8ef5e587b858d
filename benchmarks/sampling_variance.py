"""What `sampling_variance` costs.

    python -m benchmarks.sampling_variance cost [WORKLOAD ...]

`cost` alternates short serial runs with and without the metric, and prints the median ratio of their CPU time per
round. Both sides report `update_variance`.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fedsim
from benchmarks import workloads
from benchmarks.typical import workloads as typical
from fedsim.engine.experiment import Experiment

LINEAR = ("linear", "linear-fedvarp", "linear-unequal")


def build_workload(name: str, folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a scenario, and further arguments of `fedsim.run`."""
    if name not in LINEAR:
        work = typical.WORKLOADS[name]
        path = typical.write_data(folder, work.data, work.examples)
        # The same two cohorts return, so that FedStale has stored updates to read.
        return typical.build_scenario(work, path, typical.draw_cohorts(2) * 3), {"model": work.model}
    linear = workloads.WORKLOADS["W1"]
    scenario = linear.scenario(linear.write(folder / "linear.npz"), 40, {"kind": "serial", "nodes": 4})
    if name == "linear-fedvarp":
        scenario["strategy"] = {"name": "fedvarp"}
    if name == "linear-unequal":
        scenario["participation"] = {"kind": "bernoulli", "probabilities": [0.05, 0.15] * (linear.clients // 2)}
    return scenario, {}


def time_rounds(scenario: dict[str, Any], options: dict[str, Any]) -> list[float]:
    """Return the CPU seconds of each round after the second."""
    times: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(scenario, out=f"{folder}/run", callbacks=lambda *_: times.append(time.process_time()), **options)
    return [after - before for before, after in pairwise(times[2:])]


def measure_cost(name: str, folder: Path, turns: int) -> str:
    scenario, options = build_workload(name, folder)
    ratios, seconds = [], []
    for _ in range(turns):
        with patch.object(Experiment, "sampling_variance", None):
            without = time_rounds(scenario, options)
        ratios += [new / old for new, old in zip(time_rounds(scenario, options), without, strict=True)]
        seconds += without
    return f"{name:16} {1e3 * statistics.median(seconds):7.1f} ms a round  {statistics.median(ratios) - 1:+6.1%}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("cost",))
    parser.add_argument("names", nargs="*", help=f"workloads of benchmarks.typical, {', '.join(LINEAR)}")
    parser.add_argument("--turns", type=int, default=4)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        for name in options.names or (*LINEAR, "mlp", "mlp-fedstale", "lenet", "lenet-fedstale"):
            print(measure_cost(name, Path(folder), options.turns), flush=True)


if __name__ == "__main__":
    main()
