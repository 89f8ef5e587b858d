"""The server's time per round in a ServerApp, beside Flower's FedAvg: 100 clients, 10 a round, a million parameters.

    python -m benchmarks.deployment [--save]

A round is timed from one call of `evaluate_fn` to the next, without the time in the grid, which stands for the network
and the clients. Rounds count once every client has a stored update. Memory is tracemalloc's peak in a further run.
"""

from __future__ import annotations

import argparse
import logging
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterable
from statistics import median
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from flwr.supercore.task_identity import TaskIdentity
from threadpoolctl import threadpool_limits

import fedsim.flower
from benchmarks.report import publish, table

CLIENTS, COHORT, SIZE, ROUNDS, REPEATS = 100, 10, 1_000_000, 22, 5
RULES: dict[str, dict[str, Any]] = {"fedavg": {}, "fedau": {}, "fedvarp": {}, "fedstale": {"probabilities": 0.1}}


class Clients:
    """A grid that answers each message with a newly serialized model."""

    def __init__(self, clock: Callable[[], float], tensors: int) -> None:
        self.clock = clock
        self.seconds = 0.0
        self.model = np.array_split(np.random.default_rng(0).standard_normal(SIZE, np.float32), tensors)

    def get_node_ids(self) -> list[int]:
        """Return all nodes."""
        return list(range(1000, 1000 + CLIENTS))

    def send_and_receive(self, messages: Iterable[Message], timeout: float) -> list[Message]:
        """Return the replies."""
        began = self.clock()
        replies = []
        for message in messages:
            arrays = ArrayRecord([part + np.float32(message.metadata.dst_node_id / 1000) for part in self.model])
            metrics = MetricRecord({"num-examples": 10, "loss": 1.0})
            replies.append(Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message))
        self.seconds += self.clock() - began
        return replies


def time_round(name: str, options: argparse.Namespace, out: str | None = None) -> float:
    """Return the server's median seconds per round."""
    strategy: Any = FedAvg(COHORT / CLIENTS, 0.0)
    if name in RULES:
        turns = {"kind": "schedule", "cohorts": np.arange(CLIENTS).reshape(-1, COHORT).tolist()}
        strategy = fedsim.flower.strategy(
            name, num_clients=CLIENTS, participation=turns, fraction_evaluate=0.0, out=out, **RULES[name]
        )
    grid = Clients(time.process_time if options.cpu else time.perf_counter, options.tensors)
    marks = []
    strategy.start(
        grid, ArrayRecord(grid.model), ROUNDS, evaluate_fn=lambda *_: marks.append(grid.clock() - grid.seconds)
    )
    return float(np.median(np.diff(marks)[CLIENTS // COHORT :]))


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cpu", action="store_true", help="measure CPU time, for a busy machine")
    parser.add_argument("--tensors", type=int, default=1, help="the number of arrays in the model")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    threadpool_limits(1)
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    names = ["Flower's FedAvg", *RULES]
    repeats = [{name: time_round(name, options) for name in names} for _ in range(REPEATS)]
    rows = []
    for name in names:
        with tempfile.TemporaryDirectory() as folder:
            saving = f"{1000 * time_round(name, options, f'{folder}/run'):.0f}" if name in RULES else "-"
        tracemalloc.start()
        time_round(name, options)
        vectors = tracemalloc.get_traced_memory()[1] / (4 * SIZE)
        tracemalloc.stop()
        seconds = median(repeat[name] for repeat in repeats)
        ratio = median(repeat[name] / repeat[names[0]] for repeat in repeats)
        rows.append([name, f"{1000 * seconds:.1f}", f"{ratio:.2f}", saving, f"{vectors:.0f}"])
    header = ["Strategy", "ms per round", "Ratio to Flower", "ms with `out`", "Peak memory, vectors"]
    publish("Flower deployment", table(header, rows), options.save)


if __name__ == "__main__":
    main()
