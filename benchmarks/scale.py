"""Measure the seconds per round and the driver's memory growth with large populations and large stored updates.

    python -m benchmarks.scale [million population memories] [--rounds 10] [--save]

- `million`: 1,000,000 clients, each participating with probability 1 % (about 10,000 per round), on synthetic
  logistic regression with two local steps.
- `population`: the same cohort size from 100,000 and from ten million clients.
- `memories`: FedVARP with 100 of 10,000 clients per round and W3's CNN of 1.66 million parameters. The stored updates
  are on disk (up to 6.6 GB in 10 rounds, removed afterwards).

Each case runs in its own process, on the serial engine. Growth counts only anonymous memory, measured between rounds,
because the system can drop the pages of mapped files at any time.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.report import publish, table
from benchmarks.workloads import WORKLOADS

IMAGES = "images.npz"
"""The examples of the case `memories`, in the folder where it runs."""


def million(strategy: str, clients: int, size: int, rounds: int) -> dict[str, Any]:
    """Return a scenario with many synthetic clients, whose examples are generated on demand."""
    return {
        "name": f"{clients} clients",
        "seed": 1,
        "rounds": rounds,
        "data": {"dataset": "synthetic", "clients": clients, "examples": 20},
        "model": {"name": "linear"},
        "client": {"local_epochs": 1, "batch_size": 10, "lr": 0.1},
        "participation": {"kind": "bernoulli", "probabilities": size / clients},
        "strategy": {"name": strategy},
        "evaluate": {"every": 10**6},
        "engine": {"kind": "serial"},
    }


def memories(rounds: int) -> dict[str, Any]:
    """Return a FedVARP scenario whose stored updates take 6.6 MB per client and are kept on disk."""
    few = replace(WORKLOADS["W3"], clients=10_000, cohort=100, examples=2)
    scenario = few.scenario(Path(IMAGES), rounds, {"kind": "serial"})
    return scenario | {"strategy": {"name": "fedvarp"}, "memory": {"tier": "disk"}}


def cases(rounds: int) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the scenarios of each case by label."""
    return {
        "million": {"1,000,000 clients, fedavg": million("fedavg", 10**6, 10**4, rounds)},
        "population": {
            f"{count:,} clients, 1,000 per round": million("fedavg", count, 1000, rounds) for count in (10**5, 10**7)
        },
        "memories": {"10,000 clients, fedvarp, 1.66 M parameters, tier disk": memories(rounds)},
    }


def measure(scenario: dict[str, Any]) -> dict[str, float]:
    """Run a scenario in this process. Return the seconds per round, and the growth in memory and on disk."""
    import fedsim.engine.run.session  # noqa: F401 - imports must not count as growth
    from fedsim.api import read
    from fedsim.engine.run.run import execute_run

    seen: list[int] = []
    with tempfile.TemporaryDirectory() as folder:
        if scenario["data"].get("path") == IMAGES:
            few = replace(WORKLOADS["W3"], clients=10_000, examples=2)
            scenario["data"]["path"] = str(few.write(Path(folder) / IMAGES))
        before = _resident()
        run = execute_run(read(scenario, {}), out=Path(folder) / "run", on_phase=lambda *_: seen.append(_resident()))
        frame = run.rounds.pivot_table(index="round", columns="metric", values="value")
        disk = sum(path.stat().st_blocks * 512 for path in (Path(folder) / "run" / "memory").glob("*"))
    names = ("round_s", "cohort_size")
    rounds = frame.loc[2:] if len(frame) > 3 else frame
    return {
        **{name: float(median(rounds[name].dropna())) for name in names},
        "growth_bytes": max(seen) - before,
        "disk_bytes": disk,
    }


def _resident() -> int:
    """Return the anonymous memory of this process that is resident."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon:"))


def row(label: str, found: dict[str, float]) -> list[str]:
    """Return the table row for one measured scenario."""
    growth = [f"{found[name] / 1e9:.2f}" for name in ("growth_bytes", "disk_bytes")]
    return [label, f"{found['cohort_size']:,.0f}", f"{found['round_s']:.3f}", *growth]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(cases(1)))
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--save", action="store_true", help="put the tables into benchmarks/results.md")
    parser.add_argument("--one", metavar="LABEL", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    known = cases(options.rounds)
    if options.one:
        scenario = {label: one for group in known.values() for label, one in group.items()}[options.one]
        print(json.dumps(measure(scenario)))
        return
    rows = []
    for case in options.cases or known:
        for label in known[case]:
            command = [sys.executable, "-m", "benchmarks.scale", "--one", label, "--rounds", str(options.rounds)]
            done = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)
            rows.append(row(label, json.loads(done.stdout.splitlines()[-1])))
            print(rows[-1], file=sys.stderr)
    publish("Scale", table(["", "cohort", "s per round", "memory growth, GB", "disk, GB"], rows), options.save)


if __name__ == "__main__":
    main()
