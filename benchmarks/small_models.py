"""Time the shipped scenarios, with default settings.

    python -m benchmarks.small_models [--parts round start ...] [--turns 3] [--jax] [--save | --other CHECKOUT]

With `--other`, both checkouts run in this environment, in turn, on the other checkout's scenario files. A ratio is the
turns' median. Build its library first, with `python -P CHECKOUT/clients/kernels/native/build.py`.

- `round`: the quickstart's time from round 20 to round 280, with its evaluations and all metrics. `--jax` adds a round
  of FedAvg of the same size (`benchmarks.jax_round`), which needs `pip install jax`.
- `start`: the whole command `fedsim run` for one round of the quickstart, and `python -c "import torch"`.
- `comparison`: the whole command `fedsim compare` for first-comparison.yaml.
- `methods`: the median round of the quickstart with a method that needs Python in each step.
- `check` and `ci`, only on request: each checkout's own `./check` or `.ci/run`, once, with its output. `ci` also gives
  the time that the `./check` within it prints.

Times are wall times. On a busy machine, `--cpu` gives a rough idea; it misses workers that no parent waits for.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.report import publish, table

HERE = Path(__file__).resolve().parents[1]
PARTS = ("round", "start", "comparison", "methods")
GATES = {"check": "./check", "ci": ".ci/run"}
_ROUNDS = """
import sys, time, fedsim
clock, ends = getattr(time, sys.argv[1]), {}
fedsim.run(sys.argv[2], callbacks=lambda round, _: ends.update({round: clock()}))
print((ends[280] - ends[20]) / 260)
"""
METHODS = {
    "Oort, 10 clients": {"participation": {"kind": "full", "select": {"how": "oort", "size": 10}}},
    "Oort, 30 clients on one node": {
        "participation": {"kind": "full", "select": {"how": "oort", "size": 30}},
        "engine__nodes": 1,
    },
    "Per-FedAvg": {"personal": "per_fedavg"},
    "APFL": {"personal": "apfl"},
}
_METHOD_ROUNDS = """
import json, sys, time, fedsim, numpy
clock = getattr(time, sys.argv[1])
for overrides in json.loads(sys.argv[3]):
    ends = []
    fedsim.run(sys.argv[2], rounds=19, strategy="fedavg", callbacks=lambda *_: ends.append(clock()), **overrides)
    print(numpy.median(numpy.diff(ends)))
"""
_JAX_ROUNDS = """
import sys, time
from benchmarks.contestants import run_jax_rounds
from benchmarks.workloads import WORKLOADS
ends = run_jax_rounds(WORKLOADS["Q"], 300, getattr(time, sys.argv[1]))
print((ends[280] - ends[20]) / 260)
"""


@dataclass(frozen=True)
class Checkout:
    """Runs commands in an empty folder, with one checkout's fedsim."""

    root: Path
    counts_cpu: bool

    def call(self, *command: str | Path) -> str:
        with tempfile.TemporaryDirectory() as folder:
            path = os.pathsep.join(filter(None, [str(self.root), os.environ.get("PYTHONPATH")]))
            environment = os.environ | {"PYTHONPATH": path}
            done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{self.root}: a command failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        return done.stdout

    def time_command(self, *command: str | Path) -> float:
        began = self._read_clock()
        self.call(*command)
        return self._read_clock() - began

    def time_fedsim(self, *arguments: str | Path) -> float:
        return self.time_command(sys.executable, "-m", "fedsim", *arguments)

    def time_round(self, program: str, *arguments: str | Path) -> np.ndarray:
        """Return the one or more times that a program prints, in milliseconds."""
        clock = "process_time" if self.counts_cpu else "perf_counter"
        return 1000 * np.loadtxt(self.call(sys.executable, "-c", program, clock, *arguments).splitlines())

    def time_gate(self, script: str) -> dict[str, float]:
        # CI installs its own clone, which the checkout must not hide.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        if script == GATES["check"]:
            environment["PYTHONPATH"] = str(self.root)
        times: dict[str, float] = {}
        began = self._read_clock()
        with subprocess.Popen([self.root / script], env=environment, stdout=subprocess.PIPE, text=True) as gate:
            for line in gate.stdout or ():
                sys.stderr.write(line)
                if (found := re.match(r"== (\d+) s in all", line)) and not self.counts_cpu:
                    times.setdefault(GATES["check"], float(found[1]))
        if gate.returncode:
            print(f"**{script} failed in {self.root}, so its time may not be comparable.**")
        return times | {script: self._read_clock() - began}

    def _read_clock(self) -> float:
        return os.times().children_user + os.times().children_system if self.counts_cpu else time.perf_counter()


def take_turns(turns: int, *timers: Callable[[], float | np.ndarray]) -> np.ndarray:
    """Return the times (..., timers, turns)."""
    return np.array([[timer() for timer in timers] for _ in range(turns)]).T


def describe(title: str, *times: np.ndarray) -> list[str]:
    """Return a row with each checkout's median, and with their ratio if there are two."""
    if len(times) == 2:
        times = (*times, times[0] / times[1])
    return [title, *(f"{np.median(values):.2f}" for values in times)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=[*PARTS, *GATES], default=PARTS)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--jax", action="store_true", help="also time a round in JAX")
    parser.add_argument("--cpu", action="store_true", help="measure CPU time")
    purpose = parser.add_mutually_exclusive_group()
    purpose.add_argument("--other", type=Path, help="a checkout to compare with")
    purpose.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    checkouts = [Checkout(root.resolve(), options.cpu) for root in (options.other, HERE) if root]
    own = checkouts[-1]
    quickstart = checkouts[0].root / "scenarios/quickstart.yaml"
    comparison = quickstart.with_stem("first-comparison")
    one_round = "run", quickstart, "--set", "rounds=1"
    for checkout in checkouts:
        # The first run compiles Python's bytecode.
        checkout.time_fedsim(*one_round)
    rows = []
    if "round" in options.parts:
        timers = [partial(checkout.time_round, _ROUNDS, quickstart) for checkout in checkouts]
        if options.jax:
            timers.append(partial(own.time_round, _JAX_ROUNDS))
        rounds = take_turns(options.turns, *timers)
        rows.append(describe("The quickstart's round, ms", *rounds[: len(checkouts)]))
        if options.jax:
            rows.append(describe("The same in a JAX loop, ms", *(rounds[-1] for _ in checkouts)))
    if "start" in options.parts:
        timers = [partial(checkout.time_fedsim, *one_round) for checkout in checkouts]
        timers.append(partial(own.time_command, sys.executable, "-c", "import torch"))
        *starts, torch = take_turns(options.turns, *timers)
        rows.append(describe("A run of one round, s", *starts))
        rows.append(describe("The same, over `import torch`", *(start / torch for start in starts)))
    if "comparison" in options.parts:
        timers = [partial(checkout.time_fedsim, "compare", comparison) for checkout in checkouts]
        rows.append(describe("`first-comparison.yaml`, s", *take_turns(options.turns, *timers)))
    if "methods" in options.parts:
        overrides = json.dumps([*METHODS.values()])
        timers = [partial(checkout.time_round, _METHOD_ROUNDS, quickstart, overrides) for checkout in checkouts]
        for name, times in zip(METHODS, take_turns(options.turns, *timers), strict=True):
            rows.append(describe(f"A round with {name}, ms", *times))
    for script in (GATES[part] for part in options.parts if part in GATES):
        # A failure of this release should show before the other's half hour.
        gates = [checkout.time_gate(script) for checkout in reversed(checkouts)]
        rows += [describe(f"`{name}`, s", *(np.array(gate[name]) for gate in reversed(gates))) for name in gates[0]]
    clock = "CPU time" if options.cpu else "Wall time"
    header = [clock, "Other", "This checkout", "Speed"] if options.other else ["", clock]
    publish("Small models", table(header, rows), options.save)


if __name__ == "__main__":
    main()
