"""Measure in CPU time what a tie costs, and what the label shift adds to `fedsim participation` and to a run.

python -m benchmarks.label_shift [CLIENTS [REPEATS]]
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, chdir, redirect_stdout
from functools import partial
from io import StringIO
from pathlib import Path
from time import process_time, thread_time
from typing import Any
from unittest.mock import patch

import numpy as np

from fedsim.cli import main as run_command
from fedsim.cli.scenario.label_shift import ReplyCounter
from fedsim.engine.round.label_shift import ReportLabelShift
from fedsim.participation.label_shift import ShiftMeter
from fedsim.participation.processes import trace

QUICKSTART = Path(__file__).parents[1] / "scenarios/quickstart.yaml"
TIE = [(trace, "tie_devices")]
REPORT = [(ReplyCounter, "add_round"), (ShiftMeter, "measure")]
RUN = [(ReportLabelShift, "after_step"), (ReportLabelShift, "summarize")]


def write_scenario(clients: int) -> None:
    """Write two weeks of daily sessions for each client, and about ten examples of ten classes."""
    rng = np.random.default_rng(0)
    starts = 86_400 * (np.arange(14) + rng.random((clients, 14)))
    ends = starts + 30_000 * rng.random((clients, 1))
    rows = np.column_stack([np.arange(clients).repeat(14), starts.ravel(), ends.ravel() + 1])
    np.savetxt("log.csv", rows, "%d", ",", header="client,start_s,end_s", comments="")
    owners = np.arange(clients).repeat(rng.integers(2, 19, clients))
    labels = (owners + rng.integers(0, 3, len(owners))) % 10
    x = rng.random((len(owners), 2), np.float32)
    np.savez("data.npz", x=x, y=labels, client=owners, x_test=x[:100], y_test=labels[:100])
    scenario = {
        "name": "tied",
        "rounds": 100,
        "data": {"dataset": "npz", "path": "data.npz", "partition": "natural"},
        "model": "linear",
        "participation": {"kind": "trace", "file": "log.csv", "round_s": 1800, "assign": "random", "tie": 0.8},
    }
    Path("tied.yaml").write_text(json.dumps(scenario))


def measure(functions: list[tuple[Any, str]], *arguments: str) -> tuple[float, float]:
    """Return a command's seconds inside these functions, and outside them."""
    seconds = []

    def add_timer(function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any) -> Any:
            # Another thread writes the results meanwhile.
            start = thread_time()
            result = function(*args)
            seconds.append(thread_time() - start)
            return result

        return timed

    with ExitStack() as stack, redirect_stdout(StringIO()):
        for owner, name in functions:
            stack.enter_context(patch.object(owner, name, add_timer(getattr(owner, name))))
        start = process_time()
        assert run_command(list(arguments)) == 0
        return sum(seconds), process_time() - start - sum(seconds)


def main(clients: int = 100_000, repeats: int = 3) -> None:
    report = partial(measure, REPORT, "participation", "tied.yaml")
    unequal = partial(report, "--set", "strategy={name: fedavg, weights: examples}")
    cases = {
        f"tie of {clients:,} clients": partial(measure, TIE, "schedule", "tied.yaml", "--out", "schedule.npz"),
        "report, equal weights": report,
        "report, unequal weights": unequal,
        "report, unequal weights, 100 selected": partial(unequal, "--set", "participation.select={size: 100}"),
        "quickstart": partial(measure, RUN, "run", str(QUICKSTART), "--out", "run", "--overwrite"),
    }
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_scenario(clients)
        for name, case in cases.items():
            inside, outside = np.array([case() for _ in range(repeats)]).T
            print(f"{name}: {np.median(inside):.3f} s, which adds {np.median(inside / outside):.1%}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
