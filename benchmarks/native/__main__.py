"""The command line of the native kernel's benchmark."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import numpy as np
import torch

from benchmarks import native
from benchmarks.native.peak import count_operations, measure_peak
from benchmarks.native.runs import Run
from benchmarks.native.workloads import METHODS, WORKLOADS, Workload
from benchmarks.report import publish, table
from fedsim.clients.batches import count_processed_examples
from fedsim.models.modules.building import build_model
from fedsim.scenario import from_dict


def measure(work: Workload, turns: int, *, with_jax: bool) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as name:
        settings = work.write_scenario(Path(name), 1 + turns)
        scenario = from_dict(settings)
        module = build_model(scenario.model, work.shape, 10, 0)
        trained = work.cohort * int(count_processed_examples(scenario.client, np.array([work.examples]))[0])
        operations = count_operations(module, torch.zeros(2, *work.shape), trained, work.evaluated)
        runs = [Run(settings, kernel, Path(name, kernel)) for kernel in ("native", "torch")]
        timers = [runs[0].time_round, runs[1].time_round, lambda: operations / measure_peak()]
        if with_jax:
            from benchmarks.native.jax_steps import JaxSteps

            steps = JaxSteps(module, work.shape, scenario.client.batch_size, work.evaluated, scenario.client.momentum)
            timers.append(lambda: steps.measure(trained))
        ours, theirs, ideal, *jax = np.array([[timer() for timer in timers] for _ in range(turns)]).T
        memory = runs[0].finish() / runs[1].finish()
    row = {
        "Workload": work.title,
        "ms per round": f"{1e3 * np.median(ours):.0f}",
        "Over `torch`": f"{np.median(theirs / ours):.2f}",
        **({"Over JAX": f"{np.median(jax[0] / ours):.2f}"} if jax else {}),
        "Share of the peak": f"{np.median(ideal / ours):.0%} (`torch`: {np.median(ideal / theirs):.0%})",
        "Memory over `torch`": f"{memory:.2f}",
    }
    print(*row.values(), f"peak {operations / np.median(ideal) / 1e9:.0f} GFLOP/s", sep="  ", flush=True)
    return row


def main() -> None:
    known = WORKLOADS | METHODS
    parser = argparse.ArgumentParser(description=native.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(known))
    parser.add_argument("--methods", action="store_true", help="time each method on LeNet-5")
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--jax", action="store_true", help="also time JAX")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(known):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    torch.set_num_threads(1)
    names = options.workloads or (METHODS if options.methods else WORKLOADS)
    rows = [measure(known[name], options.turns, with_jax=options.jax) for name in names]
    columns = list(rows[0])[: 3 if options.methods else None]
    title = "Methods on the native kernel" if options.methods else "Native kernel"
    publish(title, table(columns, [[row[column] for column in columns] for row in rows]), options.save)


if __name__ == "__main__":
    main()
