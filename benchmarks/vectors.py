"""Whole rounds of the native kernel with AVX-512 against AVX2: `python -m benchmarks.vectors [WORKLOAD ...]`.

With `--before CHECKOUT`, it also times AVX2 against another version of fedsim, installed in `CHECKOUT/.venv`. Without
AVX-512, that is all it can measure. Each contestant is a process, and they take turns of one round. A speed is the
median ratio of CPU times, with its quartiles. All contestants must end with the same parameters.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from benchmarks.native.workloads import WORKLOADS, Workload
from benchmarks.report import publish, table
from fedsim.clients.kernels.native.library import describe_vectors

DEFAULT_WORKLOADS = ("lenet", "fedau", "fedstale", "mcmahan", "resnet20", "mlp32")
_CODE = """
import json, logging, sys, tempfile, time
import fedsim
logging.disable(logging.WARNING)
def end_round(number, metrics):
    global began
    if number:
        print(time.process_time() - began, flush=True)
        input()
    began = time.process_time()
while line := sys.stdin.readline():
    began = 0.0
    with tempfile.TemporaryDirectory() as folder:
        run = fedsim.run(json.loads(line), out=folder + "/run", callbacks=end_round, client__kernel="native")
    print(run.summary["params_sha256"], flush=True)
"""
Process = subprocess.Popen[str]


def start(python: Path | str, root: Path, *, is_wide: bool) -> Process:
    environment = os.environ | {"FEDSIM_AVX512": str(int(is_wide))}
    pipe = subprocess.PIPE
    return subprocess.Popen([python, "-c", _CODE], cwd=root, env=environment, stdin=pipe, stdout=pipe, text=True)


def ask(process: Process, line: str = "") -> str:
    assert process.stdin is not None
    assert process.stdout is not None
    print(line, file=process.stdin, flush=True)
    return process.stdout.readline() or sys.exit("a contestant has failed")


def measure(work: Workload, processes: dict[str, Process], turns: int) -> list[str]:
    """Return a row of the table."""
    seconds: dict[str, list[float]] = {name: [] for name in processes}
    with tempfile.TemporaryDirectory() as folder:
        scenario = json.dumps(work.write_scenario(Path(folder), 1 + turns))
        for process in processes.values():
            ask(process, scenario)
        for turn in range(turns):
            for name in sorted(processes, reverse=turn % 2 == 1):
                seconds[name].append(float(ask(processes[name])))
        if len({ask(process) for process in processes.values()}) > 1:
            sys.exit(f"{work.title}: the contestants end with different parameters")

    def compare(name: str, baseline: str) -> str:
        if name not in seconds or baseline not in seconds:
            return "-"
        low, median, high = np.percentile(np.divide(seconds[baseline], seconds[name]), [25, 50, 75])
        return f"{median:.2f} ({low:.2f} to {high:.2f})"

    milliseconds = f"{1e3 * np.median(seconds['narrow']):.0f}"
    return [work.title, milliseconds, compare("wide", "narrow"), compare("narrow", "before")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(WORKLOADS))
    parser.add_argument("--before", type=Path, help="a checkout of another version")
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    here, has_wide = Path(__file__).resolve().parents[1], describe_vectors() == "AVX-512"
    if not has_wide and options.before is None:
        parser.error("the native library does not use AVX-512 here, so only --before gives something to compare")
    if options.before and not (other := options.before.resolve() / ".venv/bin/python").exists():
        parser.error(f"--before: {other} does not exist")
    with ExitStack() as stack:
        processes = {"narrow": stack.enter_context(start(sys.executable, here, is_wide=False))}
        if has_wide:
            processes["wide"] = stack.enter_context(start(sys.executable, here, is_wide=True))
        if options.before:
            processes["before"] = stack.enter_context(start(other, options.before, is_wide=False))
        rows = [measure(WORKLOADS[name], processes, options.turns) for name in options.workloads or DEFAULT_WORKLOADS]
    header = ["Workload", "ms per round with AVX2", "AVX-512 over AVX2", "AVX2 over the other version"]
    publish("Wide vectors", table(header, rows), options.save)


if __name__ == "__main__":
    main()
