"""Measure the peak resident memory of the typical runs, with the fedsim of any checkout."""

from __future__ import annotations

import json
import logging
import multiprocessing
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import fedsim
from benchmarks.typical.workloads import ALL_WORKLOADS, build_scenario, draw_cohorts, write_data

HERE = Path(__file__).resolve().parents[2]
# fedsim comes from the given checkout, and the benchmark from this one.
_CODE = """
import sys
sys.path.insert(0, sys.argv[1])
import fedsim
del sys.path[0]
from benchmarks.typical.memory import print_peaks
print_peaks(sys.argv[2], sys.argv[3:])
"""


def measure_peaks(checkout: Path, labels: Sequence[str], folder: Path) -> list[float]:
    """Return each workload's peak in megabytes."""
    # Generating the data would raise the peak, so it happens in this process.
    for label in labels:
        work = ALL_WORKLOADS[label]
        write_data(folder, work.data, work.examples)
    command = [sys.executable, "-c", _CODE, str(checkout.resolve()), str(folder), *labels]
    done = subprocess.run(command, cwd=HERE, check=True, stdout=subprocess.PIPE)
    peaks: list[float] = json.loads(done.stdout.splitlines()[-1])
    return peaks


def print_peaks(folder: str, labels: Sequence[str]) -> None:
    """Run each workload in its own fork of this process, which saves the imports."""
    logging.disable(logging.WARNING)
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        print(json.dumps([pool.apply(_run, (label, Path(folder))) for label in labels]))


def _run(label: str, folder: Path) -> float:
    work = ALL_WORKLOADS[label]
    scenario = build_scenario(work, write_data(folder, work.data, work.examples), draw_cohorts(work.rounds))
    run = fedsim.run(scenario, model=work.model, out=Path(tempfile.mkdtemp(dir=folder)) / "run")
    assert run.status == "completed", run.status
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
