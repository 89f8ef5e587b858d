"""Compare the CPU time per round and the peak memory of this version of fedsim and another, in alternating runs.

    git worktree add --detach /tmp/first ebedb61 && (a virtual environment with it installed in /tmp/first/.venv)
    python -m benchmarks.versions --first /tmp/first [--workloads W1 W3] [--turns 30]

Each version is one process, and the two take turns of one short serial run. A turn's time is the CPU time between its
first and its last rounds, without startup. Many short turns keep a drift in the machine's speed out of the ratio.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.report import circumstances
from benchmarks.workloads import WORKLOADS

ROUNDS = {"W1": 100, "W2": 10, "W3": 3, "Q": 100}
HERE = Path(__file__).resolve().parents[1]
_CODE = """
import json, resource, sys, tempfile, time
from pathlib import Path
import fedsim
mapping = json.loads(sys.argv[1])
for line in sys.stdin:
    times = {}
    with tempfile.TemporaryDirectory() as folder:
        note = lambda round, metrics: times.update({round: time.process_time()})
        fedsim.run(mapping, out=str(Path(folder) / "run"), callbacks=note)
    last = mapping["rounds"] - 1
    print((times[last] - times[2]) / (last - 2), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, flush=True)
"""


def start(root: Path, mapping: dict[str, object]) -> subprocess.Popen[str]:
    """Start a process with the fedsim that is installed in the checkout `root`."""
    python = root / ".venv" / "bin" / "python"
    command = [str(python if python.exists() else sys.executable), "-c", _CODE, json.dumps(mapping)]
    return subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def take_turn(process: subprocess.Popen[str]) -> list[float]:
    """Return the CPU seconds per round of one run, and the process's peak memory in KiB."""
    assert process.stdin is not None
    assert process.stdout is not None
    print(file=process.stdin, flush=True)
    return [*map(float, process.stdout.readline().split())]


def main() -> None:
    """Print the milliseconds per round of both versions, and the median ratio."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=Path, required=True, help="a checkout of the other version")
    parser.add_argument("--workloads", nargs="+", default=["W1", "W3"], choices=[*WORKLOADS])
    parser.add_argument("--turns", type=int, default=30)
    parser.add_argument("--no-variance", action="store_true", help="set evaluate.update_variance to false")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name in options.workloads:
            workload = WORKLOADS[name]
            data = workload.write(Path(folder) / f"{name}.npz")
            mapping = workload.scenario(data, ROUNDS[name] + 3, {"kind": "serial", "nodes": 4})
            if options.no_variance:
                mapping["evaluate"]["update_variance"] = False
            with start(options.first, mapping) as first, start(HERE, mapping) as here:
                turns = np.array([[take_turn(first), take_turn(here)] for _ in range(options.turns)])
            before, now = 1000 * np.median(turns[:, :, 0], axis=0)
            speed = np.median(turns[:, 0, 0] / turns[:, 1, 0])
            peaks = " and ".join(f"{peak / 1024:.0f}" for peak in turns[0, :, 1])
            print(f"{name}: {before:.2f} and {now:.2f} ms a round, {speed:.3f} of the speed; {peaks} MiB in one run")


if __name__ == "__main__":
    main()
    print(circumstances())
