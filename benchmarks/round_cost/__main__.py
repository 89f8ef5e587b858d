"""Run the selected rows in alternating turns, and print the medians."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache, lru_cache
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks import round_cost
from benchmarks.plain_process import PlainProcess, get_plain_process
from benchmarks.report import publish, table
from benchmarks.round_cost.plain_loop import PlainLoop
from benchmarks.round_cost.workloads import ENGINES, LARGE, STORING, STRATEGIES, STUDY, count_least_bytes

ROWS = [f"{name}:{engine}" for name in STRATEGIES for engine in ENGINES] + ["study"]
COLUMNS = {
    "s": ("ms", 1e3, 0),
    "speed": ("speed", 1, 2),
    "cpu_s": ("CPU ms", 1e3, 0),
    "peak": ("peak MB", 1e-6, 0),
    "bound_s": ("bound, ms", 1e3, 0),
}
"""Each figure's heading, scale and decimals."""
Figures = dict[str, Any]


class Release:
    """An installed fedsim that runs the rows."""

    def __init__(self, python: str, folder: Path, stack: ExitStack) -> None:
        self._python = os.path.abspath(python)
        self._folder = folder
        self._stack = stack
        self._runner: subprocess.Popen[str] | None = None

    def time_rounds(self, name: str, engine: str) -> Figures:
        warm_up, timed, sampled = 4, 3, 1
        scenario = LARGE.scenario(LARGE.write(self._folder / "data.npz"), warm_up + timed + sampled, {})
        scenario |= {"strategy": {"name": name}, "engine": ENGINES[engine]}
        if self._runner is None:
            command = [self._python, str(Path(__file__).with_name("runner.py"))]
            self._runner = self._stack.enter_context(
                subprocess.Popen(command, cwd=self._folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
        print(json.dumps([scenario, warm_up, timed]), file=self._runner.stdin, flush=True)
        assert self._runner.stdout is not None
        return dict(json.loads(next(line for line in self._runner.stdout if line.startswith("{"))))

    def time_study(self) -> Figures:
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        (folder / "study.yaml").write_text(STUDY)
        command = [self._python, "-m", "fedsim", "compare", "study.yaml"]
        began = time.perf_counter()
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
        return {"s": time.perf_counter() - began}


@cache
def measure_bandwidth(threads: int) -> float:
    """Return the bytes per second that `x += y` reads and writes, in vectors far larger than the cache."""
    pairs = [np.ones((2, 1 << 25), np.float32) for _ in range(threads)]
    seconds = []
    with ThreadPoolExecutor(threads) as pool:
        for _ in range(5):
            began = time.perf_counter()
            list(pool.map(lambda pair: np.add(pair[0], pair[1], out=pair[0]), pairs))
            seconds.append(time.perf_counter() - began)
    return threads * 1.5 * pairs[0].nbytes / min(seconds)


@lru_cache(maxsize=1)
def _start_plain_loop(strategy: str) -> PlainProcess:
    loop = get_plain_process()
    loop.create(PlainLoop, strategy, LARGE.arrays(), LARGE.clients, LARGE.cohort, LARGE.work.lr, strategy in STORING)
    loop.call("time_round")
    return loop


def measure_row(row: str, releases: list[Release]) -> list[Figures]:
    """Return each release's figures."""
    name, _, engine = row.partition(":")
    if name == "study":
        found = [release.time_study() for release in releases]
        return [one | {"speed": found[0]["s"] / one["s"]} for one in found]
    loop = _start_plain_loop(name)
    plain = [loop.call("time_round").result]
    found = [release.time_rounds(name, engine) for release in releases]
    plain += [loop.call("time_round").result for _ in range(2)]
    bound = count_least_bytes(name, loop.call("count_parameters").result) / measure_bandwidth(
        ENGINES[engine].get("hosts", 1)
    )
    return [one | {"speed": median(plain) / one["s"], "bound_s": bound} for one in found]


def _format_row(row: str, turns: list[list[Figures]]) -> list[str]:
    cells = [row]
    for key, (_, scale, decimals) in COLUMNS.items():
        values = [median(one[key] for one in release) for release in zip(*turns, strict=True) if key in release[0]]
        cells.append(" -> ".join(dict.fromkeys(f"{scale * value:,.{decimals}f}" for value in values)))
    return cells


def main() -> None:
    """Print the table, and fail if two engines or releases gave different models or metrics."""
    parser = argparse.ArgumentParser(description=round_cost.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    words = sorted({word for row in ROWS for word in (row, *row.split(":"))})
    parser.add_argument("--rows", nargs="+", choices=words, metavar="ROW", help="default: all; `study` needs --other")
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--other", metavar="PYTHON")
    parser.add_argument("--save", action="store_true", help="write the table to benchmarks/results.md")
    options = parser.parse_args()
    selected = set(options.rows or (ROWS if options.other else ENGINES))
    rows = [row for row in ROWS if selected & {row, *row.split(":")}]
    turns: dict[str, list[list[Figures]]] = defaultdict(list)
    models: dict[str, set[str | None]] = defaultdict(set)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        releases = [Release(python, Path(folder), stack) for python in (options.other, sys.executable) if python]
        for row in rows * options.turns:
            found = measure_row(row, releases)
            turns[row].append(found)
            models[row.partition(":")[0]].update(one.get("bits") for one in found)
            print(*_format_row(row, [found]), sep=" | ", file=sys.stderr)
    text = table(["row", *(column[0] for column in COLUMNS.values())], [_format_row(*item) for item in turns.items()])
    one, two = (measure_bandwidth(threads) / 1e9 for threads in (1, 2))
    publish("Cost of a round", f"{text}\n\nMemory moves {one:.0f} GB/s on one core, {two:.0f} on two.", options.save)
    if differing := [name for name, bits in models.items() if len(bits) > 1]:
        sys.exit(f"the models or metrics differ in the rows of {', '.join(differing)}")


if __name__ == "__main__":
    main()
