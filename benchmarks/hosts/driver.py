"""What limits a round on many hosts, and the memory that large replies take.

A round of C clients on h hosts with n nodes takes about

    training + calls * h + adding * C / min(n, h) + replies * n + step

Each constant is measured in CPU time, which does not depend on the number of cores. `calls` is the driver's time for
one more host, from rounds of a tiny model on 8 and 64 hosts. The others come from a model of 11 million parameters:
`adding` is a node's time for one more client's update, `replies` the time for one more node, and `step` the rest.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil

import fedsim
from benchmarks.hosts.sleeping import build_scenario
from fedsim.backends.shared_round import SharedRound

PARAMETERS, CLIENTS_PER_HOST, ROUNDS = 11_000_000, 4, 5
CLIENT_S = 10.0
"""About what a client with 500 images takes with ResNet-18 on one core."""
WEIGHTED = {"name": "fedavg", "weights": "examples"}


def build_full_rounds(folder: Path, clients: int, rounds: int, **model: Any) -> dict[str, Any]:
    sizes = 8 + np.arange(clients) % 8
    return build_scenario(folder, sizes, [[*range(clients)]] * rounds, **model) | {"strategy": WEIGHTED}


def measure_round(folder: Path, clients: int, nodes: int, hosts: int, **model: Any) -> tuple[float, float]:
    """Return the driver's CPU seconds per round, and the seconds in which the first node's host finishes it."""
    marks: list[float] = []
    finishing: list[float] = []
    finish = SharedRound._finish

    def timed_finish(shared: SharedRound, *arguments: Any) -> Any:
        process = psutil.Process(shared._pool.processes[shared._requests[0][0]].pid)  # type: ignore[attr-defined]
        before = sum(process.cpu_times()[:2])
        yield from finish(shared, *arguments)
        finishing[-1] += sum(process.cpu_times()[:2]) - before

    def mark(*_: Any) -> None:
        marks.append(time.process_time())
        finishing.append(0.0)

    SharedRound._finish = timed_finish  # type: ignore[method-assign, assignment]
    try:
        engine = {"kind": "processes", "nodes": nodes, "hosts": hosts}
        out = Path(tempfile.mkdtemp(dir=folder)) / "run"
        fedsim.run(build_full_rounds(folder, clients, ROUNDS, **model), out=out, engine=engine, callbacks=mark)
    finally:
        SharedRound._finish = finish  # type: ignore[method-assign]
    return median(np.diff(marks[1:-1])), median(finishing[1:-1])


def report_model(folder: Path) -> None:
    few, many = (measure_round(folder, CLIENTS_PER_HOST * hosts, 4, hosts, seconds=0.01)[0] for hosts in (8, 64))
    calls = (many - few) / 56
    large = {"seconds": 0.05, "unused": PARAMETERS}
    (base, short), (_, long) = (measure_round(folder, clients, 2, 4, **large) for clients in (4, 16))
    adding = (long - short) / 6
    replies = (measure_round(folder, 16, 8, 4, **large)[0] - base) / 6
    step = base - 2 * replies
    print(
        f"calls {1e3 * calls:.2f} ms, adding {1e3 * adding:.0f} ms, replies {1e3 * replies:.0f} ms, step {step:.2f} s"
    )
    training = CLIENTS_PER_HOST * CLIENT_S
    print(f"{CLIENTS_PER_HOST} clients per host, {CLIENT_S:g} s each")
    print("hosts  nodes  calls  adding  replies  share of training")
    for hosts, nodes in ((8, 4), (64, 4), (64, 16), (512, 4), (512, 64)):
        parts = calls * hosts, adding * CLIENTS_PER_HOST * hosts / nodes, replies * nodes
        share = training / (training + sum(parts) + step)
        print(f"{hosts:5} {nodes:6} {parts[0]:6.2f} {parts[1]:7.2f} {parts[2]:8.2f} {share:18.2f}")


def measure_peak_bytes(scenario: dict[str, Any], out: Path) -> int:
    peak: int = fedsim.run(scenario, out=out).summary["peak_rss_bytes"]
    return peak


def report_memory(folder: Path) -> None:
    """Print the peak memory of all processes in a round with 64 nodes of one client each."""
    scenario = build_full_rounds(folder, 64, 1, seconds=0.0, unused=PARAMETERS)
    for engine in ({"kind": "serial"}, {"kind": "processes", "hosts": 2}):
        for variance in (True, False):
            changes = {"engine": engine | {"nodes": 64}, "evaluate": {"update_variance": variance}}
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
                out = Path(tempfile.mkdtemp(dir=folder)) / "run"
                peak = fresh.submit(measure_peak_bytes, scenario | changes, out).result()
            print(f"{engine['kind']:10} update_variance: {variance!s:5} {peak / 1e9:5.2f} GB", flush=True)
