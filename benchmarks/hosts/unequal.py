"""The rounds of `sleeping`, on four hosts with the speeds 1, 1, 1/2 and 1/10. Halfway, the first and the last swap.

The ideal is a round's total sleep at speed 1, divided by the sum of the speeds. Each round but the first gives one
ratio, the ideal over its wall time. The medians include the rounds in which fedsim has yet to learn the speeds.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

import fedsim
from benchmarks.hosts import sleeping

SPEEDS, SWAPPED = [1, 1, 0.5, 0.1], [0.1, 1, 0.5, 1]
ROUNDS_PER_HALF, EXAMPLE_S = 7, 1e-3
MODEL = """
import functools, itertools, json, os, pathlib


@functools.cache
def take_number(folder):
    for number in itertools.count():
        try:
            pathlib.Path(folder, f"host-{number}").mkdir()
        except FileExistsError:
            continue
        return number


class UnequalSleeper(Sleeper):
    def __init__(self, seconds: float, folder: str, driver: int):
        super().__init__(0.0)
        self.example_s, self.folder, self.driver = seconds, folder, driver

    def forward(self, x):
        if self.training and os.getpid() != self.driver:
            speeds = json.loads(pathlib.Path(self.folder, "speeds.json").read_text())
            time.sleep(self.example_s * len(x) / speeds[take_number(self.folder)])
        return super().forward(x)
"""


def measure(strategy: dict[str, Any], folder: Path, engine: dict[str, Any]) -> list[float]:
    """Return the share of the ideal in each round from the second on."""
    sizes, cohorts = sleeping.draw_clients(2 * ROUNDS_PER_HALF)
    scenario = sleeping.build_scenario(folder, sizes, cohorts) | {"strategy": strategy}
    (folder / "unequal.py").write_text(sleeping.MODEL + MODEL)
    (folder / "speeds.json").write_text(json.dumps(SPEEDS))
    options = {"seconds": EXAMPLE_S, "folder": str(folder), "driver": os.getpid()}
    scenario["model"] = {"name": f"{folder / 'unequal.py'}:UnequalSleeper", **options}
    ends: list[float] = []

    def end_round(round: int, _: object) -> None:
        ends.append(time.perf_counter())
        if round == ROUNDS_PER_HALF:
            (folder / "speeds.json").write_text(json.dumps(SWAPPED))

    run = fedsim.run(scenario, out=folder / "hosts", engine=engine | {"hosts": len(SPEEDS)}, callbacks=end_round)
    serial = fedsim.run(scenario, out=folder / "serial", engine={"kind": "serial"})
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    ideal = [EXAMPLE_S * sizes[cohort].sum() / sum(SPEEDS) for cohort in cohorts[1:]]
    return list(ideal / np.diff(ends[1:]))


def report(strategies: list[str], folder: Path, address: str | None) -> None:
    engine = {"kind": "processes"} if address is None else {"kind": "ray", "address": address}
    print("strategy  share of the ideal  after the swap  by round")
    for name in strategies:
        shares = measure(sleeping.STRATEGIES[name], Path(tempfile.mkdtemp(dir=folder)), engine)
        before, after = median(shares[:-ROUNDS_PER_HALF]), median(shares[-ROUNDS_PER_HALF:])
        print(f"{name:9} {before:18.2f} {after:15.2f} ", *(f"{share:.2f}" for share in shares), flush=True)
