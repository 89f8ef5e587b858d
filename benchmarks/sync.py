"""Measure how the time and the memory of `fedsim sync` grow with the number of runs.

    python -m benchmarks.sync [--repeats 3]

Each measurement sends copies of a run of 20 rounds into the empty SQLite database of a service on loopback. The command
has a process of its own. Its times leave out the imports, which would flatter the ratio.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import fedsim
from benchmarks.screens import live
from fedsim.store.database import Store

COUNTS = (100, 1_000)
SCENARIO = {"name": "sync", "rounds": 20, "data": {"dataset": "digits", "clients": 10}, "model": {"name": "linear"}}
COMMAND = """
import json, sys, time
import fedsim.run_folder.metadata, fedsim.store.sync, fedsim.store.run_folders, fedsim.cli.results.sync
from fedsim.cli import main
from fedsim.metrics.peak_rss import peak_rss_bytes
began, cpu = time.perf_counter(), time.process_time()
assert main(sys.argv[1:]) == 0
print(json.dumps([time.perf_counter() - began, time.process_time() - cpu, peak_rss_bytes() / 1e6]))
"""


def measure(runs: Path, count: int) -> list[float]:
    """Return the seconds, the CPU seconds of the command and the service together, and the command's peak MB."""
    with tempfile.TemporaryDirectory() as folder, Store(Path(folder, "lab.db")) as store, live(store) as url:
        began = time.process_time()
        words = [sys.executable, "-c", COMMAND, "sync", str(runs), "--service", url]
        output = subprocess.run(words, check=True, capture_output=True, text=True).stdout
        seconds, cpu, memory = json.loads(output.splitlines()[-1])
        cpu += time.process_time() - began
        assert [row.round for row in store.runs()] == [SCENARIO["rounds"]] * count
    print(f"{count} runs: {seconds:.1f} s, {cpu:.1f} CPU s, {memory:.1f} MB")
    return [seconds, cpu, memory]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    repeats = parser.parse_args().repeats
    with tempfile.TemporaryDirectory() as folder:
        run = fedsim.run(SCENARIO, out=Path(folder, "original"))
        for count in COUNTS:
            for number in range(count):
                copy = shutil.copytree(run.folder, Path(folder, str(count), str(number)))
                for file in (copy / ".run.json", copy / "summary.json"):
                    file.write_text(file.read_text().replace(run.id, f"{number:016x}"))
        pairs = [[measure(Path(folder, str(count)), count) for count in COUNTS] for _ in range(repeats)]
    for index, name in enumerate(("time", "CPU time", "memory")):
        print(f"ratio of {name}: {statistics.median(many[index] / few[index] for few, many in pairs):.2f}")


if __name__ == "__main__":
    main()
