"""What `sampling_variance` costs, and how close it comes to the probe.

    python -m benchmarks.sampling_variance cost [WORKLOAD ...]
    python -m benchmarks.sampling_variance accuracy [--seeds 5]

`cost` alternates short serial runs with and without the metric, and prints the median ratio of their CPU time per
round. Both sides report `update_variance`. `accuracy` prints the mean estimate over the probe's mean on the data of the
README's comparison, for two periods of 100 rounds.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fedsim
from benchmarks import workloads
from benchmarks.typical import workloads as typical
from fedsim.engine.experiment import Experiment

RULES: dict[str, dict[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "fedvarp": {"name": "fedvarp"},
    "fedavg-1/p": {"name": "fedavg", "normalise": "inverse_probability"},
    "fedstale": {"name": "fedstale"},
    "mifa": {"name": "mifa"},
}
LINEAR = ("linear", "linear-fedvarp", "linear-unequal")
PERIODS = ((1, 100), (51, 150))
SCENARIO = {
    "name": "digits",
    "data": {"dataset": "digits", "clients": 100, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "model": {"name": "linear"},
    "client": {"local_steps": 5, "batch_size": 16, "lr": 0.2},
    "participation": {
        "kind": "bernoulli",
        "probabilities": {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02},
    },
}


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
        scenario["strategy"] = RULES["fedvarp"]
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


def measure_accuracy(rules: Sequence[str], seeds: int) -> Iterator[str]:
    probe = {"every": 1, "draws": 50, "family": [RULES["mifa"]]}
    common = {"rounds": 150, "probe": probe, "engine": {"kind": "serial"}}
    for name in rules:
        ratios: dict[tuple[int, int], list[float]] = {period: [] for period in PERIODS}
        for seed in range(seeds):
            with tempfile.TemporaryDirectory() as folder:
                run = fedsim.run(SCENARIO, out=f"{folder}/run", seed=seed, strategy=RULES[name], **common)
                rounds = run.rounds.pivot_table(index="round", columns="metric", values="value")
            for first, last in PERIODS:
                means = rounds.loc[first:last].mean()
                ratios[first, last].append(means["sampling_variance"] / means["probe_variance.this"])
        for (first, last), values in ratios.items():
            by_seed = " ".join(f"{value:.2f}" for value in values)
            yield f"{name:11} rounds {first:2} to {last}: mean {statistics.mean(values):.2f}; by seed {by_seed}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("cost", "accuracy"))
    parser.add_argument("names", nargs="*", help=f"workloads of benchmarks.typical, {', '.join((*LINEAR, *RULES))}")
    parser.add_argument("--turns", type=int, default=4)
    parser.add_argument("--seeds", type=int, default=5)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    if options.what == "accuracy":
        for line in measure_accuracy(options.names or [*RULES], options.seeds):
            print(line, flush=True)
        return
    with tempfile.TemporaryDirectory() as folder:
        for name in options.names or (*LINEAR, "mlp", "mlp-fedstale", "lenet", "lenet-fedstale"):
            print(measure_cost(name, Path(folder), options.turns), flush=True)


if __name__ == "__main__":
    main()
