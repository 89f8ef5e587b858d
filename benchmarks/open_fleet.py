"""Time the rounds of an open fleet's server, and measure its memory: `python -m benchmarks.open_fleet`.

In each round, 100 new clients connect and train, until the fleet has its size. The server runs `fedstale_recent` with
Muon, and saves every round. The figures are from the last 20 rounds, in a process of their own for each size.
"""

from __future__ import annotations

import argparse
import logging
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import psutil
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

import fedsim.flower
from fedsim.flower_private import having_task_identity

COHORT = 100
TIMED_ROUNDS = 20


class Fleet:
    """Stands for the SuperLink. All clients return one prepared model, so that the time is the server's."""

    def __init__(self, trained: ArrayRecord) -> None:
        self.trained = trained
        self.starts: list[float] = []

    def get_node_ids(self) -> range:
        return range(COHORT * len(self.starts) + 1, COHORT * (len(self.starts) + 1) + 1)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = []
        for message in messages:
            identity = ConfigRecord({"client-id": f"phone-{message.metadata.dst_node_id}"})
            content = {"arrays": self.trained, "metrics": MetricRecord({"num-examples": 10}), "identity": identity}
            replies.append(Message(RecordDict(content), reply_to=message))  # type: ignore[arg-type]
        if replies:
            self.starts.append(time.perf_counter())
        return replies


def measure(identities: int, parameters: int) -> tuple[float, float]:
    """Return the milliseconds of a round, and the megabytes of the process."""
    logging.getLogger("flwr").setLevel(logging.ERROR)
    values = np.random.default_rng(0).standard_normal((100, parameters // 100), np.float32)
    fleet: Any = Fleet(ArrayRecord({"weight": Array(values)}))
    rounds = identities // COHORT
    memory = []

    def note_memory(round: int, arrays: ArrayRecord) -> None:
        if round > rounds - TIMED_ROUNDS:
            memory.append(psutil.Process().memory_info().rss)

    with TemporaryDirectory() as folder, having_task_identity():
        options: dict[str, Any] = {"server_optimizer": {"kind": "muon"}, "fraction_evaluate": 0.0}
        strategy = fedsim.flower.strategy("fedstale_recent", out=f"{folder}/fleet", **options)
        strategy.start(fleet, ArrayRecord({"weight": Array(0 * values)}), rounds, evaluate_fn=note_memory)
    return 1e3 * median(np.diff(fleet.starts)[-TIMED_ROUNDS:]), median(memory) / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, default=100_000)
    parser.add_argument("--identities", type=int, nargs="+", default=[10_000, 100_000])
    options = parser.parse_args()
    for identities in options.identities:
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            round_ms, megabytes = pool.submit(measure, identities, options.parameters).result()
        print(f"{identities:>9,} identities: {round_ms:,.0f} ms a round, {megabytes:,.0f} MB")


if __name__ == "__main__":
    main()
