"""Load a log of dated sessions with fedsim, and parse it with pandas, each in a process of its own.

python -m benchmarks.trace_loading [ROWS [REPEATS]]
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

DEVICES = 100_000
PROGRAMS = {
    "pandas": ("import pandas", "pandas.read_csv(path, parse_dates=['start', 'end'])"),
    "fedsim": (
        "from fedsim.core import EnvironmentInfo; from fedsim.participation.processes.trace import Trace",
        f"Trace(file=path, round_s=300, assign='random').process(EnvironmentInfo(1, {DEVICES})).cohort(1)",
    ),
}
TIMED = """
import resource, sys, time
{}
path = sys.argv[1]
start = time.perf_counter()
{}
print(time.perf_counter() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20)
"""


def write_log(path: Path, rows: int) -> None:
    """Write a year of sessions in random order."""
    rng = np.random.default_rng(0)
    with path.open("w") as file:
        file.write("device,start,end\n")
        for _ in range(rows // DEVICES):
            start = np.datetime64("2024-01-01T00:00:00") + rng.integers(0, 365 * 86_400, DEVICES)
            end = start + rng.integers(1, 20_000, DEVICES)
            columns = rng.permutation(DEVICES).tolist(), start.astype(str).tolist(), end.astype(str).tolist()
            file.writelines(f"phone-{k},{first},{last}\n" for k, first, last in zip(*columns, strict=True))


def measure(name: str, path: Path) -> list[float]:
    output = subprocess.check_output([sys.executable, "-c", TIMED.format(*PROGRAMS[name]), path])
    return [float(word) for word in output.split()]


def main(rows: int = 10**7, repeats: int = 3) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "log.csv")
        write_log(path, rows)
        results = np.array([[measure(name, path) for name in PROGRAMS] for _ in range(repeats)])
    for name, (seconds, gigabytes) in zip(PROGRAMS, np.median(results, axis=0), strict=True):
        print(f"{name}: {seconds:.1f} s, {gigabytes:.2f} GiB")
    print("fedsim over pandas: time {:.2f}, memory {:.2f}".format(*np.median(results[:, 1] / results[:, 0], axis=0)))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
