"""Kill runs with SIGKILL, resume them, and check that the results are unchanged.

    python benchmarks/kills.py random [--kills 100] [--strategy fedstale] [--engine serial|ray]
    python benchmarks/kills.py ray [--kills 20] [--strategy fedstale]
    python benchmarks/kills.py sweep [--strategy fedstale]

- `random` kills the driver at a random time and resumes the run, `--kills` times.
- `ray` kills one of the driver, a host, the raylet and Ray's control service in each run. It checks the exit code, the
  summary and the hint on how to resume, and resumes the run if it has ended.
- `sweep` kills a run at its Nth crash point, for N = 1, 2, 3, ... until the run completes. It also kills each resumed
  run once.

Each result is compared with an uninterrupted serial run: the same SHA-256, the same rows without duplicates, and
nothing left behind.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pandas as pd

import fedsim
from benchmarks.victims import CODES, killed_at_random
from fedsim.api import read
from fedsim.engine.run.run import Run, execute_run, resume
from fedsim.metrics.summary import read_summary


def scenario(strategy: str, engine: str, rounds: int) -> dict[str, object]:
    """Return a scenario with frequent checkpoints, for killing and resuming."""
    return {
        "name": f"kills-{strategy}",
        "seed": 2,
        "rounds": rounds,
        "data": {"dataset": "digits", "clients": 20, "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "model": {"name": "mlp", "hidden": [32]},
        "client": {"local_steps": 4, "batch_size": 8},
        "participation": {"kind": "bernoulli", "probabilities": 0.4},
        "strategy": {"name": strategy},
        "evaluate": {"every": 7},
        "checkpoint": {"every": 3},
        "engine": {"kind": engine},
    }


def rows(run: Run) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return a run's metrics without timings, as read from the database and from rounds.csv."""
    stored = run.rounds[~run.rounds["metric"].str.endswith("_s")].sort_values(["metric", "round"])
    table = pd.read_csv(run.folder / "rounds.csv", dtype=str)
    return stored[["metric", "round", "value"]].reset_index(drop=True), table[[c for c in table if c[-2:] != "_s"]]


def same(run: Run, reference: Run) -> bool:
    """Return whether a run has the same results as an uninterrupted one, and left no temporary files."""
    equal = run.summary["params_sha256"] == reference.summary["params_sha256"]
    equal &= all(mine.equals(other) for mine, other in zip(rows(run), rows(reference), strict=True))
    return equal and not list(run.folder.rglob("*.tmp"))


def finished(folder: Path) -> Run:
    """Return the finished run that is stored in a folder."""
    summary = read_summary(folder)
    return Run(summary["run"], folder, summary["store"], summary)


def at_random(workspace: Path, options: argparse.Namespace) -> bool:
    """Kill and resume a run at random times, `--kills` times. Return whether its results are unchanged."""
    content = scenario(options.strategy, options.engine, options.rounds)
    reference = fedsim.run(content | {"engine": {"kind": "serial"}}, out=workspace / "reference" / "run")
    file, folder = workspace / "s.yaml", workspace / "killed" / "run"
    file.write_text(json.dumps(content))
    generator = random.Random(options.seed)
    kills = 0
    while True:
        begun = (folder / ".run.json").exists()
        what = ["resume", str(folder)] if begun else ["run", str(file), "--out", str(folder), "--overwrite"]
        process = subprocess.Popen([sys.executable, "-m", "fedsim", *what, "--quiet"], stderr=subprocess.PIPE)
        try:
            wait = None if kills >= options.kills else generator.uniform(*options.between)
            _, errors = process.communicate(timeout=wait)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            kills += 1
            done = (folder / "rounds.csv").read_text().count("\n") - 1 if (folder / "rounds.csv").exists() else 0
            print(f"kill {kills}: {done} rounds", flush=True)
            continue
        if process.returncode:
            print(errors.decode())
            return False
        print(f"completed after {kills} kills")
        return same(finished(folder), reference)


def on_ray(workspace: Path, options: argparse.Namespace) -> bool:
    """Kill one Ray process in each of several runs. Return whether all runs recovered with unchanged results."""
    content = scenario(options.strategy, "serial", 60)
    content["client"] = {"local_steps": 100, "batch_size": 8}
    reference = fedsim.run(content, out=workspace / "reference" / "run")
    content["engine"] = {"kind": "ray", "hosts": 2}
    generator = random.Random(options.seed)
    good = True
    for number in range(options.kills):
        victim = list(CODES)[number % len(CODES)]
        folder = workspace / str(number) / "run"
        wrong = killed_at_random(folder, content, victim, generator, 60)
        if not wrong and not same(finished(folder), reference):
            wrong = "the results differ from those of an uninterrupted serial run"
        print(f"kill {number + 1}, {victim}: {wrong or 'as documented, with identical results'}", flush=True)
        good &= not wrong
    return good


def run_in_child(content: dict[str, object], folder: Path, stop_at: int | None) -> int:
    """Run or resume in a child process that kills itself at crash point `stop_at`. Return its exit status."""
    child = os.fork()
    if child == 0:
        seen = 0

        def at(point: str, round: int) -> None:
            nonlocal seen
            seen += 1
            if seen == stop_at:
                os.kill(os.getpid(), signal.SIGKILL)

        code = 70
        try:
            if (folder / ".run.json").exists():
                resume(folder, on_phase=at)
            else:
                execute_run(read(content, {}), out=folder, on_phase=at)
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def sweep(workspace: Path, options: argparse.Namespace) -> bool:
    """Kill a run at each crash point in turn, and each resumed run once. Return whether the results are unchanged."""
    content = scenario(options.strategy, "serial", 12)
    reference = fedsim.run(content, out=workspace / "reference" / "run")
    good, number = True, 0
    while True:
        number += 1
        folder = workspace / str(number) / "run"
        if run_in_child(content, folder, number) == 0:
            print(f"{number - 1} points, all {'equal' if good else 'equal except those above'}")
            return good
        run_in_child(content, folder, 1 + number % 11)
        if run_in_child(content, folder, None) != 0 or not same(finished(folder), reference):
            print(f"point {number}: differs", flush=True)
            good = False


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("how", choices=("random", "ray", "sweep"))
    parser.add_argument("--kills", type=int, help="number of kills (default: 100 for `random`, 20 for `ray`)")
    parser.add_argument("--rounds", type=int, default=600)
    parser.add_argument("--strategy", default="fedstale")
    parser.add_argument("--engine", choices=("serial", "ray"), default="serial")
    parser.add_argument("--between", type=float, nargs=2, default=(2.0, 5.0), metavar=("FROM", "TO"))
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.kills is None:
        options.kills = 20 if options.how == "ray" else 100
    began = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="fedsim-kills-") as name:
        good = {"random": at_random, "ray": on_ray, "sweep": sweep}[options.how](Path(name), options)
    print(f"{'equal' if good else 'DIFFERENT'} in {time.perf_counter() - began:.0f} s")
    return int(not good)


if __name__ == "__main__":
    sys.exit(main())
