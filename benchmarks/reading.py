"""Measure how long `fedsim.load` and `fedsim.table` take for a study of 1,000 runs.

    python -m benchmarks.reading [--repeats 3] [--against CHECKOUT]

The runs are copies of one run of 20 rounds, with their own ids and seeds, and their database is up to date. The times
are the least CPU seconds of the repeats, so they leave out the imports. With `--against`, the fedsim in that checkout
trains the run, and both versions read the same files.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from fedsim.run_folder.formats.summary import read_summary, write_summary
from fedsim.run_folder.reader import read_folder
from fedsim.store.database import Store

SCENARIO = {"name": "toy", "rounds": 20, "data": {"dataset": "digits", "clients": 10}, "model": {"name": "linear"}}
CALLS = (
    "load('runs')",
    "load('runs/study')",
    "load('runs', metrics=['test_accuracy'])",
    "load('runs/study', metrics=['test_accuracy'])",
    "table('runs/study')",
    "table('runs/study', last=2)",
)
MEASURE = """
import gc, time, timeit
from fedsim import load, table
print([min(timeit.repeat(call, "gc.enable()", time.process_time, {repeats}, 1, globals())) for call in {calls}])
"""


def execute(code: str, checkout: Path, home: Path) -> str:
    variables = os.environ | {"PYTHONPATH": str(checkout.resolve())}
    return subprocess.check_output([sys.executable, "-c", code], cwd=home, env=variables, text=True)


def build_study(home: Path) -> None:
    summary, database = read_summary(home / "original"), home / "runs/fedsim.db"
    with Store(database) as store:
        for seed in range(1_000):
            run, copy = f"{seed:016x}", shutil.copytree(home / "original", home / f"runs/study/{seed}")
            for name, old, new in (
                (".run.json", summary["run"], run),
                ("scenario.yaml", "\nseed: 0", f"\nseed: {seed}"),
            ):
                (copy / name).write_text((copy / name).read_text().replace(old, new))
            own = {"run": run, "seed": seed, "folder": str(copy), "store": str(database)}
            write_summary(copy / "summary.json", summary | own)
            store.write(read_folder(copy).list_events())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--against", type=Path)
    options = parser.parse_args()
    checkouts = [Path(__file__).parents[1], *filter(None, [options.against])]
    with tempfile.TemporaryDirectory() as name:
        execute(f"import fedsim; fedsim.run({SCENARIO}, out='original')", checkouts[-1], Path(name))
        build_study(Path(name))
        code = MEASURE.format(repeats=options.repeats, calls=CALLS)
        times = [json.loads(execute(code, checkout, Path(name))) for checkout in checkouts]
    for call, own, *others in zip(CALLS, *times, strict=True):
        print(f"{call}: {own:.2f} s", *(f"against {other:.2f} s, ratio {own / other:.2f}" for other in others))


if __name__ == "__main__":
    main()
