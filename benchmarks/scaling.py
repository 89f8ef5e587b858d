"""Measure the driver's cost per round (messages, bytes and seconds) as the numbers of nodes and parameters grow.

    python -m benchmarks.scaling

The nodes' replies are prepared in advance, so only the driver's work is timed: writing a round's messages and summing
the replies. A second table shows real runs with three nodes on one, two and three hosts.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict

import fedsim
from fedsim.backends import flower_arrays, flower_records
from fedsim.backends.grid import NodeGrid
from fedsim.core import Population, Reply
from fedsim.engine.round.metrics import count_reply_bytes
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.fedstale import FedStale

CASES = [(4, 10_000), (100, 10_000), (1_000, 10_000), (4, 1_000_000), (16, 1_000_000)]
"""The measured cases, as (number of nodes, number of parameters). Each node has one client, which always takes part."""
ROUNDS = 5
CLIENTS, NODES, DIGITS = 60, 3, 64 * 10 + 10
"""The numbers of clients, nodes and parameters in the real runs."""


class Echo(NodeGrid):
    """A stand-in for the nodes that replies at once with precomputed sums, so that only the driver is timed."""

    def __init__(self, num_nodes: int, size: int) -> None:
        super().__init__(num_nodes)
        self.sums = np.random.default_rng(1).normal(size=size)
        self._tasks: dict[str, tuple[int, Any]] = {}

    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Record the task that was sent to each node."""
        self._tasks.update(
            {k: (self.get_destination_node(m), flower_records.decode_task(m.content)) for k, m in batch.items()}
        )

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Return the precomputed reply to each message."""
        return {key: flower_records.encode_reply(self._reply(*self._tasks.pop(key))) for key in message_ids}

    def _reply(self, node: int, task: Any) -> Reply:
        statistics = {"clients": 1.0, "examples": 1.0, "loss": 1.0, "delta_square": 1.0}
        return Reply(node, task.round, task.clients, {name: self.sums.copy() for name in task.sums}, statistics)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Do nothing, because the stand-in nodes have no state."""
        return {}

    def describe_backend_settings(self) -> dict[str, Any]:
        """Return an empty description, because this benchmark writes no run summary."""
        return {}

    def close(self) -> None:
        """Do nothing, because the stand-in nodes hold no resources."""


def measure(nodes: int, size: int) -> tuple[float, float, float]:
    """Return the driver's messages, bytes and median seconds per round."""
    population = Population(np.ones(nodes, np.int64), np.full(nodes, 1.0 / nodes), np.full(nodes, 0.5))
    strategy = RuleStrategy(FedStale(), population, lambda round: np.arange(nodes), nodes)
    strategy.initialize_state(np.zeros(size, np.float32))
    grid, seconds, traffic = Echo(nodes, size), [], 0
    for round in range(1, ROUNDS + 1):
        began = time.perf_counter()
        assert strategy.state is not None
        model = flower_arrays.build_array_record(params=strategy.state.params)
        sent = list(strategy.configure_train(round, model, ConfigRecord(), grid))
        asked = time.perf_counter()
        replies = list(grid.send_and_receive(sent))
        answered = time.perf_counter()
        outcome = strategy.step(round, replies)
        seconds.append(time.perf_counter() - answered + asked - began)
        traffic = count_reply_bytes(outcome.replies) + len(replies) * 4 * size
    return 2.0 * nodes, float(traffic), float(np.median(seconds))


def real(strategy: str, sums: int, hosts: int) -> tuple[float, float, int]:
    """Return the messages and bytes of one round of a real run, and the bytes that the formula predicts."""
    scenario = {
        "name": "traffic",
        "rounds": 3,
        "data": {"dataset": "digits", "clients": CLIENTS, "partition": {"kind": "iid"}},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "lr": 0.1},
        "strategy": {"name": strategy},
        "engine": {"kind": "ray", "nodes": NODES, "hosts": hosts},
    }
    with tempfile.TemporaryDirectory() as folder:
        rows = fedsim.run(scenario, out=Path(folder) / "run").rounds.query("round == 3").set_index("metric")["value"]
    return rows["messages"], rows["wire_bytes"], NODES * (4 + 8 * sums) * DIGITS + 8 * CLIENTS


def main() -> None:
    """Print the server times for benchmarks/results.md."""
    argparse.ArgumentParser(description=__doc__.splitlines()[0]).parse_args()
    sys.stdout.write(
        "| nodes | d | messages | bytes | bytes by the formula | driver, ms |\n|--:|--:|--:|--:|--:|--:|\n"
    )
    for nodes, size in CASES:
        messages, traffic, seconds = measure(nodes, size)
        formula = nodes * size * (4 + 8 * 3)  # FedStale needs two sums, and the update variance a third.
        row = (f"{nodes:,}", f"{size:,}", f"{messages:,.0f}", f"{traffic:,.0f}", f"{formula:,}", f"{seconds * 1e3:.1f}")
        sys.stdout.write("| " + " | ".join(row) + " |\n")
    sys.stdout.write("\n| strategy | hosts | messages | bytes | bytes by the formula |\n|---|--:|--:|--:|--:|\n")
    for strategy, sums in (("fedavg", 1), ("fedstale", 3)):
        for hosts in (1, 2, 3):
            sent, traffic, formula = real(strategy, sums, hosts)
            sys.stdout.write(f"| {strategy} | {hosts} | {sent:,.0f} | {traffic:,.0f} | {formula:,} |\n")


if __name__ == "__main__":
    main()
