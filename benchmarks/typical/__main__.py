"""The command line of the typical runs."""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks import typical
from benchmarks.report import circumstances, publish, table
from benchmarks.typical.memory import HERE, measure_peaks
from benchmarks.typical.models import LeNet
from benchmarks.typical.timing import measure
from benchmarks.typical.workloads import (
    ALL_WORKLOADS,
    EXTRA_WORKLOADS,
    MIN_OWN_SPEED,
    OWN_WORKLOADS,
    WORKLOADS,
    Workload,
)


def report_speed(labels: Sequence[str], folder: Path, rounds: int | None, *, with_jax: bool) -> dict[str, Any]:
    results = {}
    print(f"{'workload':19} {'speed':>5} {'range':>9} {'whole':>5} {'ms/round':>8} {'peak':>5} {'JAX':>5}  kernel")
    # Both sides import what they need.
    measure(Workload(LeNet, examples=1_200, rounds=1), folder)
    for label in labels:
        results[label] = result = measure(ALL_WORKLOADS[label], folder, rounds, with_jax=with_jax)
        jax = "" if result["over_jax"] is None else f"{result['over_jax']:.2f}"
        print(
            f"{label:19} {result['speed']:5.2f} {min(result['ratios']):4.2f}-{max(result['ratios']):4.2f} "
            f"{result['whole']:5.2f} {1e3 * statistics.mean(result['fedsim_s'][1:]):8.0f} "
            f"{result['share_of_peak']:5.0%} {jax:>5}  {result['kernel'].split(' at a time')[0]}",
            flush=True,
        )
    if speeds := [result["speed"] for label, result in results.items() if label in WORKLOADS]:
        mean = statistics.geometric_mean(speeds)
        print(f"geometric mean of {len(speeds)} speeds: {mean:.2f}; the worst is {min(speeds):.2f}")
    print(circumstances())
    return results


def report_own_models(
    labels: Sequence[str], folder: Path, rounds: int | None, *, with_compile: bool, should_save: bool
) -> dict[str, Any]:
    results, rows = {}, []
    measure(Workload(LeNet, examples=1_200, rounds=1), folder)
    for label in labels:
        results[label] = result = measure(ALL_WORKLOADS[label], folder, rounds, with_compile=with_compile)
        speed = f"{result['speed']:.2f} ({min(result['ratios']):.2f} to {max(result['ratios']):.2f})"
        rows.append([label, speed])
        if with_compile:
            rows[-1] += [f"{result['compiled_speed']:.2f}", f"{result['compile_s']:.0f}"]
        print(*rows[-1], result["kernel"], sep=" | ", file=sys.stderr)
    header = ["Speed over the plain loop", "fedsim (range)"]
    if with_compile:
        header += ["The loop with `torch.compile`", "Time to compile, s"]
    text = table(header, rows)
    if slow := [label for label, result in results.items() if result["speed"] < MIN_OWN_SPEED]:
        text += f"\n\nBelow {MIN_OWN_SPEED} of the plain loop: {', '.join(slow)}."
    publish("Your own models", text, should_save)
    return results


def report_memory(labels: Sequence[str], folder: Path, other: Path | None) -> dict[str, Any]:
    peaks = measure_peaks(HERE, labels, folder)
    results = {label: {"peak_mb": peak} for label, peak in zip(labels, peaks, strict=True)}
    if other is not None:
        for result, peak in zip(results.values(), measure_peaks(other, labels, folder), strict=True):
            result.update(other_mb=peak, ratio=result["peak_mb"] / peak)
    print(f"{'workload':19}", *(f"{name:>8}" for name in results[labels[0]]))
    for label, result in results.items():
        print(f"{label:19}", *(f"{value:8.{2 if name == 'ratio' else 0}f}" for name, value in result.items()))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=typical.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(ALL_WORKLOADS))
    parser.add_argument("--rounds", type=int, help="the number of rounds, and thus of ratios, for every workload")
    parser.add_argument("--jax", action="store_true", help="also time JAX, for FedAvg with SGD")
    parser.add_argument("--own", action="store_true", help="run the models that no fast kernel takes")
    parser.add_argument("--compile", action="store_true", help="with --own, also time the loop with torch.compile")
    parser.add_argument("--save", action="store_true", help="with --own, put the table into benchmarks/results.md")
    parser.add_argument("--memory", action="store_true", help="report peak memory instead of speed")
    parser.add_argument("--other", type=Path, help="a checkout of another version, to compare peak memory with")
    parser.add_argument("--json", type=Path, help="also write all figures to this file")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(ALL_WORKLOADS):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    if options.other is not None and not (options.memory and (options.other / "fedsim").is_dir()):
        parser.error("--other needs --memory and a checkout of fedsim")
    if (options.compile or options.save) and not options.own:
        parser.error("--compile and --save need --own")
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    labels = options.workloads or list(OWN_WORKLOADS if options.own else WORKLOADS | EXTRA_WORKLOADS)
    with tempfile.TemporaryDirectory() as name:
        if options.memory:
            results = report_memory(labels, Path(name), options.other)
        elif options.own:
            results = report_own_models(
                labels, Path(name), options.rounds, with_compile=options.compile, should_save=options.save
            )
        else:
            results = report_speed(labels, Path(name), options.rounds, with_jax=options.jax)
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
