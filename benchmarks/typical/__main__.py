"""The command line of the typical runs."""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks import typical
from benchmarks.report import circumstances
from benchmarks.typical.memory import HERE, measure_peaks
from benchmarks.typical.models import LeNet
from benchmarks.typical.timing import measure
from benchmarks.typical.workloads import EXTRA_WORKLOADS, WORKLOADS, Workload

ALL_WORKLOADS = WORKLOADS | EXTRA_WORKLOADS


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
        print(f"geometric mean of {len(speeds)} speeds: {mean:.2f} ({time.process_time():.0f} CPU seconds)")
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
    parser.add_argument("--memory", action="store_true", help="report peak memory instead of speed")
    parser.add_argument("--other", type=Path, help="a checkout of another version, to compare peak memory with")
    parser.add_argument("--json", type=Path, help="also write all figures to this file")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(ALL_WORKLOADS):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    if options.other is not None and not (options.memory and (options.other / "fedsim").is_dir()):
        parser.error("--other needs --memory and a checkout of fedsim")
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    labels = options.workloads or list(ALL_WORKLOADS)
    with tempfile.TemporaryDirectory() as name:
        if options.memory:
            results = report_memory(labels, Path(name), options.other)
        else:
            results = report_speed(labels, Path(name), options.rounds, with_jax=options.jax)
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
    print(circumstances())
